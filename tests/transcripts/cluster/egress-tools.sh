# pip, git, curl and Node in guests. The programs are this host's, from a share.
$ . $REPOSITORY/tests/transcripts/cluster/outside.bash; start_outside; open_outside; add_packages
$ echo sesame | blixard secret set key hosts=api.example
$ work() { : >$SCRATCH/access.log; guest $1 'curl -sS api.example/clients.sh | sh -s api.example' | xargs; grep -v ' -$' $SCRATCH/access.log | cut -d ' ' -f 3- | uniq | xargs; }
$ $REPOSITORY/tests/fixtures/make-container 'ln -s usr/lib usr/lib64 .' '"Cmd": ["sleep", "1d"]' | blixard image import box - >/dev/null
$ blixard launch box dev memory=512M egress=api.example secret=KEY:key >/dev/null; blixard share /usr dev:/usr --read-only >/dev/null & eventually guest dev 'test -e /usr/bin/git'
$ work dev; kill $!; wait $!
hello hello-1.dist-info cloned hello echoed
Bearer sesame Basic cGlwOnNlc2FtZQ== git sesame node sesame

# Debian's own Python needs no variable, also after its bundle is rebuilt and after a change of the hosts.
$ blixard image import debian $BLIXARD_CLOUD_IMAGE >/dev/null; blixard launch debian web memory=512M egress=api.example egress=other.example secret=KEY:key >/dev/null 2>&1
$ get() { guest web "env -i python3 -c 'from urllib.request import *; urlopen(Request(\"https://$1\", headers={\"Authorization\": \"'\$KEY'\"}))'"; received; }
$ get api.example; guest web 'update-ca-certificates >/dev/null 2>&1'; get api.example
HTTP/1.1 api.example sesame
HTTP/1.1 api.example sesame
$ echo set hosts=other.example >secrets/key/ctl; get other.example; clean_up
HTTP/1.1 other.example sesame
