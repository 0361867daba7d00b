// The forms' own words, where those of /schema speak of attributes and files as the shell sees them.

/** What a verb does, by kind and verb. @type {Fields} */
const VERB_HELP = {
  "vms stop": "ask the guest to power off, and kill it if it takes too long",
  "vms delete": "remove the VM and its disk",
  "vms set": "change its settings; some take effect at the next start",
  "vms update": "take a snapshot, restart the container with a newer image, and wait for its health checks",
  "vms snapshot": "save its disk and volumes as they are now; it can keep running",
  "vms remove-snapshot": "remove a snapshot; the disk keeps its present contents",
  "vms clone": "create a stopped VM with a copy of this disk, or of a snapshot",
  "vms fork": "create a running VM from a snapshot with memory",
  "vms migrate": "move it to another node, running or stopped",
  "vms await-share": "start the container's service only once a share is mounted",
  "vms forget-share": "let its services start without a share, now or at its next boot",
  "vms attach": "give it a volume",
  "vms detach": "take a volume away; unmount it in the guest first",
  "vms eject": "empty its CD-ROM drives, or one of them",
  "nodes undrain": "accept VMs again, after a cordon or a drain",
  "nodes set": "change its labels or overcommit ratios",
  "nodes trace": "choose how much the node logs",
  "images set": "name the users who may boot it",
  "users set": "change the user's role, confinement or quota",
  "users revoke": "revoke one or all of the user's certificates, and close their connections",
  "users bind": "let an account of an OpenID provider log in as this user",
  "jobs retry": "run it again after it has ended unsuccessfully",
  "secrets set": "limit the secret to requests to some hosts",
  "volumes set": "change its settings, also while it is in use",
  "backups set": "change the plan's settings",
};

/**
 * By kind and attribute, or by kind, verb and attribute. A text is the field's help.
 * @type {Record<string, string | Partial<Field> | undefined>}
 */
const FIELDS = {
  "vms disk": "the root disk of a disk image, or a data disk for a kernel image; it can only grow, and +5G adds to it",
  "vms nic": "a further network card, by its name and pool; add ,ip=ADDRESS or ,bandwidth=SIZE if you need them",
  "vms ejected": "whether its image is an ISO that it no longer needs",
  "vms env": "variables for a container's command, and for commands that you run in the guest",
  "vms host": "further DNS names for its first web port",
  "vms file": "a file in a container; :USER[:GROUP] and :rw may follow the mode",
  "vms os": "Windows adds Hyper-V features and a clock in local time, and defaults to UEFI, a TPM, a display, " +
    "a SATA disk, an e1000e card and 10 minutes to stop",
  "vms max-loss": "for failover from a backup: how old the backup may be when the node is lost",
  "vms restore-after": "for failover from a backup: how long to wait for a lost node; make it longer than a reboot",
  "vms fork": "in place of an image: start a running copy of a snapshot with memory",
  "vms stop grace": "how long to wait for the guest; by default, the time in the VM's settings",
  "vms snapshot note": {
    control: "line",
    form: "TEXT",
    help: "optional: why you take it, in up to 200 characters; every user can read it",
  },
  "vms update protected": "whether to update it even if it is protected",
  "vms update snapshot": "the VMs that it waits for, and that get a snapshot too",
  "ipam bridge": "put guests on this existing bridge of each host; the pool then needs a range or reserved addresses",
  "ipam nameservers": "for a pool on a bridge: up to 3 DNS servers; by default, the gateway",
  "ipam dhcp": "serve leases by DHCP or DHCPv6; by default, if the cluster has network services",
  "ipam dns": "run a resolver on the gateway address; by default, if the cluster has network services",
  "ipam nat": "masquerade traffic that leaves the host; by default, if the cluster has network services",
  "ipam anti-spoofing": "restrict each guest to its own addresses; by default, if the cluster has network services",
  "ipam egress-names": "let guests reach the names in their outgoing rules; by default, if the pool has NAT",
  "images url": "the node downloads it over HTTP or HTTPS",
  "images secret": "the name of a secret that holds USER:PASSWORD for a registry",
  "images from": "the snapshot to copy; the image gets that VM's firmware by default",
  "images sha512": "of the file as it is sent; the import fails if it differs",
  "images size": "of the file as it is sent; the import fails if it differs",
  "users vms-max": "the most VMs, or none for no limit; by default, the cluster's default quota",
  "jobs cmd": "a command line for /bin/sh, such as sort | uniq -c; give this or the arguments",
  "jobs argv": "a program and its arguments, one per line",
  "jobs env": "one NAME=VALUE per line; NAME:=VALUE takes all remaining lines",
  "jobs labels": "labels for the routing rules to match",
  "jobs image": "the image to run in, in a VM of its own",
  "jobs vm": "the name of an existing VM to run in",
  "jobs in": {
    help: "open waits for standard input, and files for a tar archive; send either with the blixard command",
    default: "open",
  },
  "jobs at": "the earliest start: a time with a zone, such as 2027-01-01 02:30 UTC, or a duration from now",
  "jobs every": "repeat it: a duration, or a cron expression such as 30 2 * * 1-5 Europe/Berlin",
  "jobs missed": "with a schedule: what to do about runs that could not start when they were due",
  "jobs overlap": "with a schedule: whether a run may start before the previous one has ended",
  "jobs after": "start only after these jobs have ended, such as 3,7",
  "jobs when": "whether the jobs that it waits for must succeed",
  "jobs secret": "put a secret's value in a variable; with :file, the variable has the path of a file with the value",
  "jobs egress": "in place of the node's network: reach only this name, or *.NAME",
  "jobs running-max": "for an array: the most members that run at once",
  "secrets query": "for those hosts: a query parameter that gets the value too",
  "volumes data": "keeps it unusable until its contents have been uploaded; restore replaces a missing volume",
  "storage name": "the name by which VMs and volumes choose it",
  "backups tag": "saves the VMs with any of these tags; without tags, VMs and volumes, the plan saves everything",
  "backups keep-last": "the newest backups to keep; if all numbers to keep are 0, no backup expires",
  "backups keep-zone": { default: "that of the schedule" },
  "hostdevs name": "the name by which VMs choose it",
};

/** @param {string} kind @param {string} verb @param {Field} field @returns {Field} */
function wordedField(kind, verb, field) {
  // Only these verbs share attributes with `new`: a snapshot's memory is not the VM's.
  const shared = ["new", "set", "fork"].includes(verb) ? FIELDS[`${kind} ${field.name}`] : undefined;
  const own = FIELDS[`${kind} ${verb} ${field.name}`] ?? shared;
  // A form has a line for each value, and hides from others what only admins may set.
  const help = field.help.replace(/; (repeatable|admins only)$/, "");
  return { ...field, help, ...(typeof own === "string" ? { help: own } : own) };
}

/** Changes the words of a schema in place. @param {Schema} schema */
export function reword(schema) {
  for (const [kind, fields] of Object.entries(schema.fields)) {
    for (const field of fields) Object.assign(field, wordedField(kind, "new", field));
  }
  for (const [kind, verbs] of Object.entries(schema.verbs)) {
    for (const verb of verbs) {
      verb.help = VERB_HELP[`${kind} ${verb.name}`] ?? verb.help;
      verb.fields = verb.fields.map((field) => wordedField(kind, verb.name, field));
    }
  }
  return schema;
}
