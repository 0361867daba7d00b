# A container's server answers in its fork, and its jobs get a template.
$ push app; cd $SCRATCH/alpha/n; blixard image import app $app:app; blixard launch app site memory=160M >/dev/null 2>&1
ready
$ ctl site 'snapshot name=warm memory=yes'; blixard fork site/warm name=second >/dev/null; guest second hostname
second
$ eventually busybox wget -qO- $(cat vms/second/ip); run() { blixard run 'cat index.html' image=app memory=160M --follow; }
$ run; eventually sh -c "ls $SCRATCH/alpha/data/jobs/warm-*/template"; run
hello
hello

# systemd-networkd keeps a fork's addresses, also when it reads its configuration again, and after a reboot.
$ blixard image import debian $BLIXARD_CLOUD_IMAGE >/dev/null; echo name=back network=10.72.0.0/24 >ipam/new
$ ssh-keygen -q -t ed25519 -N '' -C revoked -f $SCRATCH/key
$ blixard launch debian web memory=512M nic=back,pool=back "ssh-key=$(<$SCRATCH/key.pub)" >/dev/null 2>&1
$ start_counter web; ctl web suspend; ctl web resume; count web
1
$ ctl web 'snapshot name=warm memory=yes'; guest web 'grep -ho revoked /home/*/.ssh/*'; ctl web 'set ssh-key=none'
revoked
$ blixard fork web/warm name=copy >/dev/null; eventually guest copy '! grep -qrs revoked /home/*/.ssh'; count copy
2
$ check() { eventually guest $1 'getent hosts site.blixard'; guest $1 'hostname; hostname -I' | sed "s/$(cat vms/$1/ip) /own /" | xargs; }
$ check copy; guest copy 'systemctl daemon-reload; systemctl restart systemd-networkd; sleep 5'; check copy
copy own 10.72.0.3
copy own 10.72.0.3
$ ctl copy 'snapshot name=warm memory=yes'; blixard fork copy/warm name=third >/dev/null; check third
third own 10.72.0.4
$ blixard kill web third >/dev/null; guest copy 'systemd-run -q --on-active=1 reboot'; eventually has vms/copy guest silent
$ cat vms/copy/ready; check copy; clean_up
ready
copy own 10.72.0.3
