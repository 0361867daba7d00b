# The tasks of docs/interfaces/calls.md, docs/interfaces/specs.md and docs/interfaces/mounting.md.
$ export HOME=$SCRATCH/home; unset XDG_CONFIG_HOME; mkdir $HOME; output() { cat $SCRATCH/output; }
# These start a block in the tree. The second goes on after a command that the page shows to fail.
$ in_tree='1s|^|cd /n/blixard; |'; failing='1s|^|set +e; cd /n/blixard; |'
$ blixard new vms name=web image=tiny memory=64M disk=8M; call web start
1
done

$ here=$in_tree; follow interfaces/calls.md#run-a-verb-and-wait-for-it; output
created vms/1/snapshots/a
operation ...
done
$ here="$in_tree; \$a call web 'snapshot name=b'; call web 'revert name=c' || echo status \$?"$'\n'
$ follow interfaces/calls.md#check-the-reply; grep -E '^(done|failed|status)' $SCRATCH/output
done
failed ENOENT ...
status 1
$ here=$in_tree; follow interfaces/calls.md#wait-again-after-a-lost-connection; output; value vms/web generation
done
2
$ follow interfaces/calls.md#wait-again-after-a-lost-connection; output; value vms/web generation
done
2
$ here=$failing follow interfaces/calls.md#send-several-verbs; output; cat vms/web/state
...: echo: write error: Invalid argument
refused EINVAL invalid verb 'fly': expected one of: start, stop, ...
done
stopped
$ follow interfaces/calls.md#creating-objects; output
created vms/2
done
created vms/3
done

$ here="$failing; s/demo/web/" follow interfaces/mounting.md#run-a-vm-through-the-tree 2; output
...: echo: write error: Invalid argument
... invalid verb 'fly': expected one of: start, stop, ...
$ here="$in_tree; s/new\$/&; echo \$id/" follow interfaces/mounting.md#objects; output
4
# A simulated node prints the words after echo as they are, with their quotes.
$ export command="echo \"it's\""
$ here="$in_tree; s/line = .*//" follow interfaces/mounting.md#writing; cat jobs/1/wait jobs/1/out
succeeded
"it's"
$ printf 'name=%s image=tiny\n' p q >$HOME/FILE; call web start
done
$ here= follow interfaces/mounting.md#lines-and-transactions; cat vms/web/wait vms/q/state; value vms/web cpus
running
defined
2
$ blixard set p protect=yes; here=$failing follow interfaces/mounting.md#errors-as-data; output
...: echo: write error: Device or resource busy
"EBUSY"
{"path":"vms/5","name":"p"}
{"write":{"path":"vms/p/ctl","line":"set protect=no"}}
# The stream has no end.
$ here="$in_tree; s/1200/1/; s/cat <&3/grep -m 1 'vms.1 stopped' <\&3/"
$ follow interfaces/mounting.md#blocking-reads-and-events; output
...Z vms/1 stopped...

$ blixard user create ann role=operator --out $HOME/ann.pem >/dev/null
$ nodes='s/alpha/10.98.0.1/; s/beta/10.98.0.2/; s/gamma/10.98.0.3/'
$ here=$nodes follow interfaces/mounting.md#connecting; env -u BLIXARD blixard whoami | grep ^user; rm -r $HOME/.config
user ann
# These two commands run until they are interrupted.
$ mkdir $HOME/lab; here="$nodes; s/lab\$/& \& echo \$! >pid/" follow interfaces/mounting.md#fuse-on-another-host
$ eventually test -e $HOME/lab/me; grep ^user $HOME/lab/me; kill $(<$HOME/pid); eventually fails mountpoint $HOME/lab
user ann
# Debian has no package of plan9port, so blixard is the client.
$ export XDG_RUNTIME_DIR=$HOME; here="$nodes; s/&\$/\& echo \$! >pid/; /^9p /d"
$ follow interfaces/mounting.md#other-9p-clients 1; eventually test -S $HOME/blixard
$ blixard --at "unix!$HOME/blixard" cat me | grep ^user; kill $(<$HOME/pid); here=
user ann

$ blixard set p protect=no; blixard delete --all --yes --force >/dev/null; blixard user rm ann
$ documented interfaces/specs.md#write-a-spec-file | sed 's/^    //; s/image=debian/image=tiny/' >$HOME/lab.blx
$ follow interfaces/specs.md#apply-a-spec-file; value vms/web owner; value volumes/data size; blixard diff $HOME/lab.blx
ann
20G
$ VISUAL='sed -i s/tags=prod/tags=test/' follow interfaces/specs.md#change-one-vm-in-an-editor; output; blixard apply $HOME/lab.blx
change vm web: tags prod -> test
...the set lab can still prune...
change vm web: tags test -> prod
# diff exits with 1, because it finds the queue to prune.
$ sed -i '/^queue /d' $HOME/lab.blx; here='/diff/s/$/ || [ $? = 1 ]/; /apply/s/$/ --yes/'
$ follow interfaces/specs.md#delete-what-the-file-no-longer-has; output; test ! -e jobs/queues/builds
delete queue builds
delete queue builds
$ sed -i s/memory=2G/memory=1G/ $HOME/lab.blx; here=$in_tree follow interfaces/specs.md#apply-a-file-through-the-tree
$ output; value vms/web memory
change vm web: memory 2G -> 1G
1G
