$ run() { blixard run "$@" image=tiny isolation=vm memory=128M --follow; }; templates=$SCRATCH/alpha/data/jobs/warm-*/template
$ echo hidden-word | blixard secret set word 2>/dev/null; run 'echo $WORD | tee /left' secret=WORD:word; eventually sh -c "ls $templates"
hidden-word
$ grep -c hidden-word $templates
0
[exit 1]

# Later jobs continue one boot, with their own files, random numbers and time.
$ boot() { run 'dmesg | head -300 | md5sum; touch /left'; }; { boot; boot; } | uniq -c
      2 ...
$ for n in 1 2; do run 'test ! -e /left && xxd -p -c 8 -l 256 /dev/urandom'; done | sort -u | wc -l
64
$ before=$(date +%s); [ $(run 'date +%s') -ge $before ] && run 'echo $WORD' secret=WORD:word
hidden-word

# A job boots if the template cannot be loaded.
$ truncate -s 1M $templates; run 'echo booted'; lab kill alpha; lab start alpha; eventually sh -c "! ls $templates"
booted

# A node without peers has no other entries that would notice an expiry.
$ blixard new vms image=tiny expires=1s; eventually test ! -e vms/1/status; eventually has_no_leaks
1
