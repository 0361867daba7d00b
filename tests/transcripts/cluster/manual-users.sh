# The tasks of docs/users/quotas.md and docs/users/sign-on.md.
$ here='/user set/d' follow users/quotas.md#set-a-users-quota; follow users/quotas.md#see-a-users-usage
$ documented users/quotas.md#see-a-users-usage | sed '1d; $d; s/^    //' | diff -I '^changed ' - $SCRATCH/output
$ here='/user create/d' follow users/quotas.md#set-a-users-quota; grep -e -max users/ann/status
cpus-max 16
memory-max 32G
disk-max 500G
$ follow users/quotas.md#set-a-default-for-new-users; blixard user create bob role=operator vms-max=1 &>/dev/null
$ grep -e -max users/bob/status
vms-max 1
memory-max 16G

$ here='/unbind/d' follow users/sign-on.md#bind-an-account-to-a-user; grep -E 'example.org|4711' users/ann/status
issuer https://id.example.org
subject 4711
$ here='/user bind/d' follow users/sign-on.md#bind-an-account-to-a-user; fails grep example.org users/ann/status
$ blixard ca issue ann --out $SCRATCH/ann.pem >/dev/null; as ann whoami | grep ^user
user ann
$ follow users/sign-on.md#end-a-login-or-remove-a-persons-access; fails as ann whoami
... the server rejected this identity ...
