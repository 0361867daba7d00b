#!/bin/sh
# Prints the name of cloud-init's default user, or nothing. The files are in cloud-init's order, so the last one wins.
# `cloud-init query` would take seconds, and ignores the user data.
for file in /etc/cloud/cloud.cfg /etc/cloud/cloud.cfg.d/*.cfg /var/lib/cloud/instance/cloud-config.txt; do
    sed -n 's/ *#.*//
        s/^user: \{1,\}\([a-zA-Z0-9_]\)/\1/p
        /^user:$/,/^[^ ]/ s/^ *name: *//p
        /^ *default_user: *$/,/^[^ ]/ s/^ *name: *//p' "$file"
done 2> /dev/null | tail -n 1 | tr -d "\"' "
