# A value in the TPM's non-volatile memory follows the disk.
$ blixard launch live vault memory=192M disk=8M tpm=yes node=alpha --no-wait
1
$ tpm_define vault; tpm_write vault 11111111; ctl vault 'snapshot name=one'; tpm_write vault 22222222
00000000...
00000000...
00000000...
$ ctl vault 'set node='; ctl vault 'migrate node=beta'; value vms/vault node; tpm_read vault
beta
22222222
$ tpm_write vault 33333333; ctl vault kill; ctl vault 'migrate node=alpha'; ctl vault start; tpm_read vault
00000000...
33333333
$ blixard backup create vault $SCRATCH/backups >/dev/null; cat vms/vault/wait
running
$ ctl vault 'revert name=one'; ctl vault start; tpm_read vault
11111111
$ clean_up; blixard backup restore $SCRATCH/backups >/dev/null 2>&1; ctl vault start; tpm_read vault
33333333

# The VM's error has the emulator's own message.
$ ctl vault kill; yes | head -c 512 | dd of=$(find $SCRATCH -xdev -name tpm.state) bs=256 seek=1 conv=notrunc status=none; blixard start vault
blixard: ...swtpm: Error: ...
[exit 1]

# The emulator would format a state whose header is damaged.
$ state=$(find $SCRATCH -xdev -name tpm.state); blixard kill vault >/dev/null; dd if=/dev/zero of=$state bs=8 count=1 conv=notrunc status=none; cp $state $SCRATCH/damaged; blixard start vault
blixard: ...its TPM state is damaged; revert to a snapshot, restore a backup, or delete ...
[exit 1]
$ cmp $state $SCRATCH/damaged; rm $state; ctl vault start; tpm_define vault
00000000...
$ emulators() { pgrep --ns $$ --nslist net -x swtpm; }; is_gone() { ! emulators; }
$ clean_up; eventually is_gone
