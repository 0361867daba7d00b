# Continues names.sh.
$ head -c 8M /dev/urandom >$SCRATCH/large; for version in 1.1 2; do get site.apps.example/upload "${ann[@]}" --http$version -T $SCRATCH/large | cmp - <(md5sum <$SCRATCH/large); done

# A change of cors= applies at once, also to a token that the gateway knows.
$ fails blixard set site cors=81-2.apps.example; blixard set site cors=HTTPS://81-2.apps.example:443/; value vms/site cors
... give a scheme and a host ...
blixard: warning: ha=restart cannot act, because no other node suits the...
https://81-2.apps.example
$ allowed() { get 80-1.apps.example "${ann[@]}" -H Origin:https://81-2.apps.example -i | grep -i '^access-control-allow-origin: https://81-2'; }; eventually allowed

# A copy is private, and has no name of its source's.
$ blixard set site public=yes host=shop.example node=; eventually is_issued shop.example; value vms/site url; get shop.example
https://shop.example
X-Forwarded-For: 10.98.0.1; X-Forwarded-Host: shop.example; X-Forwarded-Proto: https;...
$ blixard snapshot create site warm --memory >/dev/null; blixard fork site/warm name=a.copy >/dev/null; value vms/a.copy url; get 81-2.apps.example
https://81-2.apps.example
This name is private. ...
$ fails blixard set a.copy host=shop.example; fails as bob new vms image=tiny host=bob.example
... host=shop.example exists already on vm site
... no permission...host=...

# A browser, through beta.
$ blixard set site public=no; blixard set a.copy public=yes; (cd $REPOSITORY/dashboard; nsenter -t $outside -n node test/names.js); blixard delete -f a.copy

# A stream passes at once, and ends with its user.
$ stream() { rm -f $SCRATCH/stream; get site.apps.example/stream "${ann[@]}" -N >$SCRATCH/stream 2>/dev/null & eventually grep first $SCRATCH/stream; }
$ stream; blixard user disable ann; fails wait $!; blixard user enable ann; eventually get site.apps.example -f "${ann[@]}"
$ stream; echo delete >users/ann/ctl; fails wait $!

# One address cannot take all connections.
$ blixard set site public=yes users=; (ulimit -n 2000; for _ in {1..1030}; do exec {fd}<>/dev/tcp/127.0.0.1/443; done; cat <&$fd; get 80-1.apps.example)
hello

# The name outlasts the gateway, a migration and a failover.
$ kill -KILL $(gateway_of alpha); eventually get 80-1.apps.example -f
$ (until has vms/site node beta; do get 80-1.apps.example; sleep 0.2; done; get 82-1.apps.example) | sort -u >$SCRATCH/seen & blixard migrate site >/dev/null; wait $!; cat $SCRATCH/seen
hello
$ lab kill beta; eventually has vms/site node gamma; eventually get 80-1.apps.example -f; lab start beta
$ blixard set site host=; echo set domain=localhost >ctl; value vms/site url; curl -sS 80-1.localhost:443
http://site.localhost:443
hello

# A response that is cut does not pass for whole.
$ curl -sN site.localhost/stream >$SCRATCH/cut & eventually grep first $SCRATCH/cut
$ blixard kill site >/dev/null; fails wait $!; curl -sS site.localhost; clean_up
The VM is not running.
