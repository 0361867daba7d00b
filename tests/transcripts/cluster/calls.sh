# The VM runs on beta, and all calls go through alpha.
$ up one web node=beta tree=children env=A=1 2>/dev/null; grep 'Then read' vms/web/call | cut -c 3-; call web 'snapshot name=warm memory=yes id=k'
Then read the same open file...
created vms/1/snapshots/warm
operation 1
done
$ cd $SCRATCH/beta/n; call web 'snapshot name=warm memory=yes id=k' | xargs; cd $SCRATCH/alpha/n; call web 'revert name=cold' 2>/dev/null
created vms/1/snapshots/warm operation 1 done
failed ENOENT snapshot 'cold' ...
[exit 1]

# HTTP: the manual's program, and the status of each outcome.
$ export NODE=https://10.98.0.1:5680 TOKEN=$(blixard token issue root 2>/dev/null) SSL_CERT_FILE=$SCRATCH/alpha/data/ca/ca.pem no_proxy='*'
$ program() { sed -n '/^```python/,/^```$/p' $REPOSITORY/docs/interfaces/http.md | grep -v '^```'; printf '%s\n' "$@"; }
$ program 's = "C:\\new a\\.b \U0001f600" + "".join(map(chr, range(1, 256)))' 'print(run("vms/web", "printf", "%s", s).decode() == s)' 'print(run("vms/web", "sh", "-c", "head -c 2000000 /dev/zero >&2; echo ok"))' | python3; blixard list | wc -l
Linux
True
b'ok\n'
2
$ post() { curl -sS --cacert $SSL_CERT_FILE -u ":$TOKEN" -w '%{http_code}\n' -d "$1" "$NODE/tree/vms/web/call$2" | tail -n 2; }
$ lab hold beta memory-saved; post 'snapshot memory=yes name=held id=h' '?nonblock'; lab await; lab release; post 'snapshot memory=yes name=held id=h'; post fly
operation ...
202
done
200
failed EINVAL invalid verb 'fly'...
400
$ { echo fork=web/warm name=copy reply=call >&3; cat <&3; } 3<> vms/new; cat vms/copy/state; call copy 'delete force=yes'
created vms/3
warning the image's VOLUME /data has no mount...
operation ...
done
running
done
$ blixard volume create data size=8M storage=local; blixard set web mount=data:/data 2>/dev/null; again web; post 'detach volume=data'
failed EIO ...mounted...
500

# A guest's own tree. Its fork wakes in the read, and its child is gone when the deletion is done.
$ own() { guest web "cd /n/blixard; { echo $2 >&0 || true; cat; } <>$1/call | tail -n 1"; }
$ guest web "setsid sh -c '{ echo snapshot name=here memory=yes >&0; cat; } <>/n/blixard/self/call >/reply' >/dev/null 2>&1 &"
$ eventually guest web 'grep -x done /reply'; own self 'fork snapshot=here name=web-1'; cat sync >/dev/null; eventually guest web-1 'grep -x done /reply'
done
$ own vms/web-1 'delete force=yes'; own self 'set memory=1G' 2>/dev/null
done
failed EACCES ...
