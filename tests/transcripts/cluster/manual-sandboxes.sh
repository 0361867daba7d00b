# The tasks of docs/vms/sandboxes.md and cpu.md.
$ home=$SCRATCH/home; export HOME=$home; app=$home/src/app; mkdir -p $app $home/{site,tools}; echo key >$app/.env
$ here='s/memory=1G/memory=160M/; s/disk=1G/disk=8M memory=128M/'
$ follow vms/sandboxes.md#fork-a-vm; cat $SCRATCH/output; blixard delete --force 2 3
1
warm
2
3
prepared
dev suspended
dev running
$ follow vms/sandboxes.md#suspend-a-vm; follow vms/sandboxes.md#delete-a-vm-after-a-set-time
$ grep -c ^expires vms/dev/status; blixard set dev expires=0
1

# Each tool prints its arguments, and the files that it sees.
$ printf '#!/bin/sh\necho ran ${0##*/} "$@" in $(ls -A)\n' >$home/tool; chmod +x $home/tool; touch $app/code
$ for name in make pytest python3 pip git; do cp $home/tool $home/tools/$name; done
$ blixard cp -r $home/tools/. dev:/bin
$ $REPOSITORY/tests/fixtures/make-container "cp $home/tools/* bin" '"Cmd": ["sh"]' | blixard image import python -
ready
$ blixard snapshot delete dev warm; blixard snapshot create dev warm --memory
warm
$ ran() { grep ^ran $SCRATCH/output; }; follow vms/cpu.md#run-a-command-in-your-directory; ran
ran make test in .env code
ran pytest in .env code
ran make test in .env code
$ here+='; 1s|^|cd ~/src/app; |'
$ follow vms/cpu.md#restrict-what-the-guest-can-do; ran
ran pytest in code
$ follow vms/sandboxes.md#run-one-command; ran
ran python3 -m unittest in .env code
$ follow vms/sandboxes.md#give-each-task-a-prepared-vm; ran; test ! -e vms/task; blixard delete --force base
ran pip install pytest in ...
ran pytest in code
$ git init -q $home/src; follow vms/cpu.md#work-in-a-git-repository; ran; blixard delete --force dev
ran git status in .env code

# A share runs until it is interrupted.
$ blixard launch python web memory=160M >/dev/null; echo page >$home/site/index.html
$ here='s/^blixard share[^#]*/& \& echo $! >pid /'
$ follow vms/cpu.md#share-a-directory-with-the-whole-guest; eventually guest web 'grep page /var/www/index.html'
$ kill $(<$home/pid); follow vms/cpu.md#keep-a-services-files-in-a-share; eventually grep ^ready $SCRATCH/output
$ kill -KILL $(<$home/pid); blixard kill web >/dev/null; blixard start web >/dev/null
$ eventually grep '^error its service waits' vms/web/status

$ follow vms/cpu.md#stop-waiting-for-a-share; eventually has vms/web service running

# Busybox serves the page in the place of nginx. SIGTERM stands in for Ctrl-C.
$ root=/usr/share/nginx/html; config='"Cmd": ["busybox", "httpd", "-f", "-h", "'$root'"]'
$ $REPOSITORY/tests/fixtures/make-container "mkdir -p .$root" "$config" | blixard image import nginx -
ready
$ here='/docker:/d; s/nginx site/& memory=160M/; s/^blixard launch.*/& \& echo $! >pid/'
$ follow vms/cpu.md#run-a-service-from-your-directory; eventually grep 'Ctrl-C stops site' $SCRATCH/output
$ serves() { curl -sm 2 --noproxy '*' http://localhost:8080/ | grep -x $1; }; eventually serves Hello
$ echo edited >$home/html/index.html; eventually serves edited
$ kill $(<$home/pid); eventually grep 'blixard start site' $SCRATCH/output; value vms/site state
stopped
$ clean_up
