# The tasks of docs/vms/cloud-init.md, and SSH in docs/vms/guest-access.md. Emulation makes a cloud image slow.
$ home=$SCRATCH/home; export HOME=$home; mkdir -p $home/{.ssh,site}; PATIENCE=600
$ ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; blixard image import debian $BLIXARD_CLOUD_IMAGE >/dev/null
$ key=$(cat ~/.ssh/id_ed25519.pub); users="users: [default, {name: ann, ssh_authorized_keys: ['$key']}]"
$ printf '%s\n' '#cloud-config' "$users" 'runcmd: ["echo ran >>/runs"]' >~/web.yaml

# ssh takes its directory from /etc/passwd, and not from HOME. This one reads the files of the test.
$ printf '%s\n' "IdentityFile $home/.ssh/id_ed25519" "UserKnownHostsFile $home/hosts" 'BatchMode yes' >~/config
$ mkdir ~/bin; printf '#!/bin/sh\nexec %s -F %s "$@"\n' $(command -v ssh) ~/config >~/bin/ssh; chmod +x ~/bin/ssh
$ PATH=$home/bin:$PATH; unset SSH_AUTH_SOCK
$ blixard new vms name=web image=debian >/dev/null; follow vms/cloud-init.md#give-a-vm-user-data
$ cmp vms/web/userdata ~/web.yaml; blixard delete web
$ here='s/memory=1G/memory=512M/'; follow vms/cloud-init.md#launch-a-cloud-image; guest web 'cat /runs'
ran
$ follow vms/cloud-init.md#wait-until-a-guest-is-ready; cat $SCRATCH/output
ready
$ echo page >~/site/index.html; echo setting >~/app.conf; follow vms/guest-access.md#connect-with-ssh
$ grep -c 'load average' $SCRATCH/output; guest web 'cat ~debian/site/index.html ~debian/app.conf'
1
page
setting
$ grep -c '^Host web.blixard$' ~/.ssh/config
1
$ follow vms/cloud-init.md#set-ssh-keys; eventually guest web '! grep ssh- ~debian/.ssh/authorized_keys'
$ follow vms/cloud-init.md#run-cloud-init-again; eventually guest web 'test $(grep -c ran /runs) = 2'
$ clean_up
