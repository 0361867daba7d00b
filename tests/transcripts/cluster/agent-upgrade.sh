# Each node has its own images and agent. An agent's version is a line after the end of its program.
$ images=$SCRATCH/alpha/images; initrd=$images/tiny/initrd; gzip -dcf $(value nodes/alpha guest-agent) >$SCRATCH/agent
$ upgrade() { { cat $SCRATCH/agent; head -c ${2}0001 /dev/zero; echo v$2; } >$SCRATCH/$1/images/.blixard-guest.gz; }
$ version='tail -c 3 $(which blixard-guest) | grep -a "^v[0-9]" || echo built-in'; data=$SCRATCH/alpha/data
$ run() { blixard run "$version" image=tiny isolation=vm memory=96M node=alpha --follow; }

# An image that is up to date is not copied.
$ launch dev disk=8M node=alpha; ctl dev 'set node='; guest dev "$version"; ls $data | grep -c initrd
built-in
0
[exit 1]

# Saved memory keeps its agent, also on a node with another. The next boot gets that of the node.
$ ctl dev 'snapshot name=warm memory=yes'; ctl dev suspend; upgrade alpha 1; upgrade beta 2
$ ctl dev resume; guest dev "$version"; reboot_guest dev; guest dev "$version"
built-in
v1
$ blixard fork dev/warm name=copy >/dev/null; guest copy "$version"; ctl copy kill
built-in
$ ctl dev migrate; guest dev "$version"; again dev; guest dev "$version"; ctl dev kill
v1
v2

# A job does not start from the template of an earlier agent.
$ run; eventually sh -c "ls $data/jobs/warm-*/template"; upgrade alpha 3; run
v1
v3

# A container's settings need only the agent and the scripts, and no newer image.
$ rm $images/tiny/runs-services; up one web node=alpha env=A=set 2>/dev/null; guest web 'echo $A; tail -c 3 /.blixard/blixard-guest'; ctl web kill
set
v3

# Without a usable agent, or with an edited script, the image boots as it is.
$ truncate -s 100K $images/.blixard-guest.gz; run; value nodes/alpha warning | grep tiny
built-in
'tiny' boots with the guest agent that it was built with...is not a complete...
$ upgrade alpha 4; sed '2i export EDITED=yes' $REPOSITORY/guest-image/init | install /dev/stdin $SCRATCH/init
$ echo init | cpio --quiet -o -H newc -D $SCRATCH | cat $initrd - >$SCRATCH/edited; install -m 644 $SCRATCH/edited $initrd
$ launch own node=alpha; guest own "$version; grep -c EDITED /init"; value nodes/alpha warning | grep tiny
built-in
1
'tiny' boots with the guest agent that it was built with...its /init was edited...

# The copy goes once it is needless.
$ lab kill alpha; lab start alpha; eventually cat sync; test ! -e $data/tiny-initrd
$ clean_up
