# Builds small images of services, for the transcript that follows.
# image NAME SCRIPT CONFIG: imports busybox with the files that the script adds, and these keys in its configuration.
$ image() { $REPOSITORY/tests/fixtures/make-container "$2" "$3" | blixard image import $1 - >/dev/null; }
$ up() { blixard launch $1 $2 memory=160M "${@:3}" >/dev/null; }; again() { blixard restart $1 --ready >/dev/null; }
$ logged() { eventually grep "$2" vms/$1/log; }; printf sesame-4711 | blixard secret set word
$ files='mkdir -m 750 data; echo seed >data/seed; chown -R 1000:1001 data'
$ config='"Entrypoint": ["env", "VIA=image"], "Cmd": ["sleep", "1d"], "Volumes": {"/data/": {}}, "ExposedPorts": {"80/tcp": {}}'
$ image one "$files; echo 1 >version" "$config"', "Healthcheck": {"Test": ["CMD-SHELL", "test -e /tmp/$(id -un)-$A"]}'
