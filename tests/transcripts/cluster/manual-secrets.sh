# The tasks of docs/users/secrets.md. Every host is that of outside.bash.
$ . $REPOSITORY/tests/transcripts/cluster/outside.bash; start_outside; open_outside
$ export HOME=$SCRATCH/home; mkdir -p $HOME/.ssh; ssh-keygen -q -t ed25519 -N '' -f $HOME/.ssh/deploy
$ follow users/secrets.md#create-or-change-a-secret; cat $SCRATCH/output
name        owner  state  version  changed
deploy-key  root   ready  1        ...
token       root   ready  1        ...
...

# The tests have no SSH server. With -G, ssh only prints its settings, so ssh-keygen checks the key and its mode.
$ here="s|https://example.org|$OUTSIDE|; "'s/ssh -i/ssh-keygen -y -f "$KEY" \&\& ssh -G -i/'
$ follow users/secrets.md#give-a-secret-to-a-job; blixard wait 1 2; received
1 succeeded
2 succeeded
HTTP/1.1 10.98.0.100 hunter2
$ head -n 1 jobs/2/out | cmp - $HOME/.ssh/deploy.pub
$ image postgres '' '"Cmd": ["sh", "-c", "echo password $POSTGRES_PASSWORD; sleep 1d"]'
$ printf sesame | blixard secret set pg; here='s/postgres db/& memory=160M/'
$ follow users/secrets.md#give-a-secret-to-a-vm; logged db 'password sesame'
$ echo sesame-4711 >$HOME/token; here=s/api.github.com/api.example/
$ follow users/secrets.md#let-a-guest-use-a-secret-without-reading-it
$ blixard run 'echo $KEY' secret=KEY:gh egress=api.example --follow
blixard_gh_placeholder

$ follow users/secrets.md#repair-a-missing-or-damaged-cluster-key; cat $SCRATCH/output; key=$(value secrets key)
key ...
key-nodes alpha
...
$ follow users/secrets.md#rotate-the-cluster-key; eventually fails has secrets key $key
$ blixard run 'echo $TOKEN' secret=TOKEN:token --follow
hunter2
$ clean_up
