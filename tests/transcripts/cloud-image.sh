# SSH and Ansible, from a host with no route to the running cloud image web.
$ exec 2>&1; cd "$SCRATCH"
$ ssh-keygen -q -t ed25519 -N '' -f laptop
$ printf '%s\n' "IdentityFile $PWD/laptop" "UserKnownHostsFile $PWD/hosts" 'BatchMode yes' 'LogLevel ERROR' > config
$ blixard set web tags=shop-eu "ssh-key=$(cat laptop.pub)"
blixard: warning: ssh-key= of web drops from="10.0.0.0/8",no-pty ssh-ed25519 ... ann's key; ssh-key+= adds to the list
$ blixard ssh web -F config 'id -un; wc -l < .ssh/authorized_keys'
debian
1
$ { cat config; blixard ssh-config web; } > editor-config; env -u BLIXARD ssh -F editor-config web.blixard id -un
debian
$ printf '#!/bin/sh\nexec blixard inventory "$@"\n' > inventory; chmod +x inventory
$ export LC_ALL=C.UTF-8 ANSIBLE_HOME=$PWD/ansible ANSIBLE_SSH_ARGS='-F config' ANSIBLE_PIPELINING=1
$ ansible -i inventory shop_eu -u debian -T 300 -e ansible_python_interpreter=/usr/bin/python3 -a hostname
web | CHANGED | rc=0 >>
web
$ blixard new vms name=all image=tiny tags=web > /dev/null; ansible -i inventory web:shop_eu --list-hosts | xargs
hosts (2): all.blixard web.blixard
$ echo parcel > sent; rsync -e 'blixard ssh -F config' sent debian@web:; scp -S blixard -F config web:sent back; cat back
parcel
# A master connection stays with its VM when the name passes on.
$ shared() { blixard ssh -F config -oControlMaster=auto -oControlPersist=60 -oControlPath=%n -l debian "$@"; }
$ shared web true; blixard rename web old; blixard rename all web; shared web hostname 2> /dev/null
[exit 255]
$ blixard delete web; blixard rename old web; shared -O exit web
Exit request sent...
$ blixard set web ssh-key=none; blixard ssh web -F config true
...Permission denied (publickey...
[exit 255]
