# A web site that takes uploads, and a maildir.
# shellcheck shell=bash disable=SC2016 # the guest's shell expands them

import_site() {
    local tools='/usr/bin/find /usr/sbin/setcap /usr/sbin/getcap'
    image site "mkdir srv tmp; cp -L --parents $tools \$(ldd $tools | grep -o '/lib[^ :]*' | sort -u) ." \
        '"Cmd": ["busybox", "httpd", "-f", "-p", "8080", "-h", "/srv"]'
}

fill_site() {
    guest web 'cd /srv; mkdir -p site/uploads cgi-bin mail/new mail/cur mail/tmp; cd site
        echo hello >index; ln index home; ln -s index latest; echo tool >tool
        echo data | dd of=sparse bs=4k 2>/dev/null; truncate -s 20M sparse
        printf "%s\n" "#!/bin/sh" "echo >/srv/site/uploads/\$QUERY_STRING && echo && echo stored" >../cgi-bin/upload
        chown -hR app:1001 . ../mail; chown 0:0 tool; chmod 755 ../cgi-bin/upload; chmod 750 .; chmod 2775 uploads
        chmod 664 index; chmod 4755 tool; /usr/sbin/setcap cap_net_bind_service=ep tool; chmod -R 700 ../mail
        touch -d "2001-02-03 04:05:06" index'
}

upload() { guest web "wget -qO- http://127.0.0.1:8080/cgi-bin/upload?$1" | grep -qx stored; }

deliver() { blixard exec -nu app web -- sh -ec "cd /srv/mail; echo $1 >tmp/$1; ln tmp/$1 cur; mv tmp/$1 new"; }

# listing VM [DIRECTORY...]: all that a file has, apart from its inode.
listing() {
    guest "$1" "for dir in ${2:-/srv/site /srv/mail}"'; do cd $dir
        /usr/bin/find . -printf "%p %y %m %U:%G %n %T@ %l\n" -type f -printf "%p %s %k\n" -exec md5sum {} + | sort
        done'
}
