# A guest in one boot sector, without an agent. It counts its boots in the second sector of its disk and prints
# "boot COUNT disk MIB." in hexadecimal. Then it reboots on the key 'r' and powers off on the ACPI power button.
        .code16
        .set COUNT, 0x8000              # the second sector
        .set DRIVE, 0x9000              # the drive parameters
        .set PM1_STATUS, 0x600          # ACPI registers, where SeaBIOS puts them on q35
        .set PM1_ENABLE, 0x602
        .set PM1_CONTROL, 0x604
        .set POWER_BUTTON, 0x100

        xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        mov $0x0201, %ax                # read one sector
        call transfer
        incw COUNT
        mov $0x0301, %ax                # write it
        call transfer
        mov $DRIVE, %si
        movw $26, (%si)
        mov $0x48, %ah
        int $0x13
        mov $PM1_ENABLE, %dx
        mov $POWER_BUTTON, %ax
        out %ax, %dx

        mov $boot, %si
        mov COUNT, %bx
        call field
        mov DRIVE + 16, %ebx
        shr $11, %ebx                   # sectors to MiB
        call field
        call text

idle:   sti
        hlt
        mov $PM1_STATUS, %dx
        in %dx, %ax
        test $POWER_BUTTON, %ax
        jnz off
        mov $1, %ah
        int $0x16
        jz idle
        xor %ah, %ah
        int $0x16
        cmp $'r', %al
        jne idle
        mov $0xcf9, %dx                 # the chipset's reset register
        mov $6, %al
        out %al, %dx
        jmp idle
off:    mov $PM1_CONTROL, %dx
        mov $0x2000, %ax                # enter S5
        out %ax, %dx
        jmp idle

transfer:
        mov $2, %cx
        mov $0x80, %dx
        mov $COUNT, %bx
        int $0x13
        ret

# Prints the string at %si, then %bx.
field:  call text
        mov $4, %cx
1:      rol $4, %bx
        mov %bl, %al
        and $15, %al
        add $'0', %al
        cmp $'9', %al
        jbe 2f
        add $39, %al
2:      call put
        loop 1b
        ret

# Prints the string at %si and leaves %si at the next one.
text:   lodsb
        test %al, %al
        jz 1f
        call put
        jmp text
put:    mov $0x0e, %ah
        int $0x10
1:      ret

boot:   .asciz "boot ", " disk ", ".\r\n"
        .org 510
        .word 0xaa55
