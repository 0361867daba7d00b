# SSH and Ansible, from a host with no route to the running cloud image web.
$ exec 2>&1; cd "$SCRATCH"
$ ssh-keygen -q -t ed25519 -N '' -f laptop
$ printf '%s\n' "IdentityFile $PWD/laptop" "UserKnownHostsFile $PWD/hosts" 'BatchMode yes' 'LogLevel ERROR' > config
$ blixard set web tags=shop-eu "ssh-key=$(cat laptop.pub)"
$ blixard ssh web -F config 'id -un; wc -l < .ssh/authorized_keys'
debian
1
$ printf '#!/bin/sh\nexec blixard inventory "$@"\n' > inventory; chmod +x inventory
$ export LC_ALL=C.UTF-8 ANSIBLE_HOME=$PWD/ansible ANSIBLE_SSH_ARGS='-F config' ANSIBLE_PIPELINING=1
$ ansible -i inventory shop_eu -u debian -T 300 -e ansible_python_interpreter=/usr/bin/python3 -a hostname
web | CHANGED | rc=0 >>
web
$ blixard set web ssh-key=none; blixard ssh web -F config true
...Permission denied (publickey...
[exit 255]
