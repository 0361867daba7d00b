# A guest in one boot sector. It prints "!", and then keeps writing one word to each page of 3 MiB. That takes so little
# CPU time that throttling does not slow it down enough.
        .code16
        cli
        mov $0x3f8, %dx                 # the serial port
        mov $'!', %al
        out %al, %dx
        lgdt %cs:gdt
        mov $1, %ax                     # protected mode, for a data segment of 4 GiB
        lmsw %ax
        mov $8, %ax
        mov %ax, %ds
pass:   mov $2 << 20, %eax
page:   mov %eax, (%eax)
        add $4096, %eax
        cmp $5 << 20, %eax
        jne page
        jmp pass

gdt:    .word 15, gdt, 0, 0             # the unused first entry holds the table's limit and address
        .quad 0x00cf93000000ffff
        .org 510
        .word 0xaa55
