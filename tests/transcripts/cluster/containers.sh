$ push app; umoci config --image oci:app --tag once --config.cmd pwd; push once; mkdir files; echo input >files/in
$ cd $SCRATCH/alpha/n; for tag in app once; do blixard image import $tag $app:$tag; done; echo hidden | blixard secret set word 2>/dev/null
ready
ready

# Jobs get the image's variables, directory and entry point, and in a VM its user.
$ run() { blixard run "$@" node=beta memory=160M --follow; }; files=$SCRATCH/build/files
$ run 'echo $GREETING $PWD $(cat index.html $WORD); id; touch new; echo result >/work/out' image=app secret=WORD:word:file
good day /srv hello hidden
uid=1000(app) gid=1001 groups=7(logs)
$ blixard cat jobs/1/get | tar -xO; run 'cat in >/dev/stdout' image=app --files $files
result
input
$ run 'echo $GREETING $PWD $(cat index.html $WORD); ls /usr/bin' image=app isolation=process secret=WORD:word:file
good day /srv hello hidden
busybox
sh
$ run 'cat in' image=app isolation=process --files $files; run '' image=once isolation=process
input
/srv
$ job=$(blixard new jobs image=app isolation=process in=none argv=$'cat\nindex.html'); blixard logs -f $job
hello

# The new files of the image's working directory are results, beside those in /work, and count against disk=.
$ make='mkdir -p a /work/a; echo 1 >a/new; echo 2 >/work/a/own; echo 3 >both; echo 4 >/work/both; ln -s a link'
$ results() { job=$(blixard run "$@" image=app node=beta memory=160M); cat jobs/$job/wait; tar -t <jobs/$job/results | sort | xargs; }
$ results "$make; rm index.html" user=root; tar -xO both <jobs/$job/results
succeeded
a a/new a/own both link
4
$ results "$make" isolation=process; tar -xO both <jobs/$job/results
succeeded
a a/new a/own both link
4
$ results 'echo 1 >new; echo 2 >/tmp/scratch' user=root workdir=/
succeeded
new
$ for level in vm process; do results 'head -c 2000000 /dev/zero >big; true' disk=1M isolation=$level; done
failed
big
failed
big

# A VM runs the entry point, and keeps its changes on its disk.
$ blixard launch app site memory=160M disk=200M >/dev/null 2>&1; page() { eventually guest site "wget -qO- 127.0.0.1 | grep $1"; }
$ page hello; guest site 'echo $GREETING $PWD $(hostname); ps -o user,args | grep [h]ttpd'
good day /srv site
app ...busybox httpd -f
$ blixard cp $files/in site:/srv/index.html; blixard cp -r site:/srv $SCRATCH/copy; cat $SCRATCH/copy/index.html
input
$ ctl site 'snapshot name=one'; value vms/site/snapshots/one frozen; blixard migrate site >/dev/null; page input
yes
$ guest site 'echo unsynced >index.html'; ctl site stop; ctl site 'set disk=2G'; blixard backup create site $SCRATCH/backups >/dev/null

# Its backup needs no image.
$ clean_up; blixard image rm app; blixard backup restore $SCRATCH/backups >/dev/null; ctl site start; page unsynced
blixard: restored site from site@...
$ guest site 'df -m /' | awk 'NR == 2 { print ($2 > 1900) }'
1

# A stored disk, which is never regenerated.
$ blixard backup restore $REPOSITORY/tests/releases/vm-backup-3 --backup boxed >/dev/null 2>&1; ctl boxed start
$ guest boxed 'echo $WORD $(cat /hello file)'
kept stored changed

# It ends with its entry point.
$ blixard launch once brief memory=160M --no-wait >/dev/null 2>&1; eventually has vms/brief state stopped; tr -d '\r' <vms/brief/log | tail -4
...
/srv
blixard-guest: the entry point has ended (exit status: 0)
...
$ clean_up; losetup -a | grep $SCRATCH
[exit 1]
