//! Removes the control sequences of SeaBIOS, OVMF and the shell of `tiny` from a serial console's output.
//!
//! The firmware takes the serial port for its own screen: it resets and clears the terminal, and turns line wrap off.
//! It cannot be silenced, because boot loaders print through it and its messages show that a boot has failed. So its
//! sequences are dropped from its reset up to the first text that is not one of its messages. Those of boot loaders and
//! operating systems pass.

const ESC: u8 = 0x1b;
const FULL_RESET: &[u8] = b"\x1bc";
const CLEAR: &[u8] = b"\x1b[2J";
/// How SeaBIOS and OVMF set a video mode.
const FIRMWARE_RESETS: [&[u8]; 2] = [b"\x1bc\x1b[?7l", b"\x1b[2J\x1b[01;01H\x1b[=3h"];
/// How the lines of the firmware start.
const MESSAGES: [&[u8]; 6] =
    [b"SeaBIOS (", b"Machine UUID ", b"Booting from ", b"Boot failed", b"No bootable device", b"BdsDxe: "];
/// OVMF starts this when it finds nothing to boot.
const UEFI_SHELL: &[u8] = b"\"EFI Internal Shell\"";
/// A terminal answers this by typing its cursor's position.
const CURSOR_QUERY: &[u8] = b"\x1b[6n";
/// BusyBox's shell sends the query after this prompt, and needs no answer.
const PROMPT_END: [u8; 2] = *b"# ";
/// Bounds each buffer. The firmware's lines and sequences are far shorter.
const HELD_BYTES_MAX: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    /// Past output, to which nobody can reply.
    Log,
    Live,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writer {
    Guest,
    /// The firmware has written last. The next text tells whether it goes on.
    Undecided,
    /// Within a message.
    Firmware,
    UefiShell,
}

pub(super) struct ConsoleFilter {
    destination: Destination,
    writer: Writer,
    /// An incomplete control sequence.
    sequence: Vec<u8>,
    /// Output that may still prove to be the firmware's.
    held: Vec<u8>,
    /// The text of `held`, or of the current message.
    text: Vec<u8>,
    last_text: [u8; 2],
    output: Vec<u8>,
}

impl ConsoleFilter {
    pub(super) fn new(destination: Destination) -> ConsoleFilter {
        let [sequence, held, text, output] = Default::default();
        ConsoleFilter { destination, writer: Writer::Guest, sequence, held, text, last_text: [0; 2], output }
    }

    /// Returns what can be shown so far. The input may be split anywhere.
    pub(super) fn push(&mut self, input: &[u8]) -> Vec<u8> {
        for byte in input {
            self.push_byte(*byte);
        }
        std::mem::take(&mut self.output)
    }

    /// Whether [`Self::flush`] is due if no more output follows.
    pub(super) fn is_holding(&self) -> bool {
        match self.writer {
            Writer::Guest => !self.held.is_empty() || !self.sequence.is_empty(),
            // OVMF pauses for seconds after it has cleared the screen.
            Writer::Undecided => !self.text.trim_ascii_start().is_empty(),
            Writer::Firmware | Writer::UefiShell => false,
        }
    }

    /// Returns the guest's output that only began like the firmware's.
    pub(super) fn flush(&mut self) -> Vec<u8> {
        if self.is_holding() {
            if self.writer == Writer::Undecided {
                self.hand_over();
            }
            self.output.append(&mut self.held);
            self.output.append(&mut self.sequence);
        }
        std::mem::take(&mut self.output)
    }

    fn push_byte(&mut self, byte: u8) {
        let is_cut_off = !(b' '..=b'~').contains(&byte) || self.sequence.len() >= HELD_BYTES_MAX;
        if is_cut_off && !self.sequence.is_empty() {
            self.end_sequence();
        }
        if self.sequence.is_empty() && byte != ESC {
            return self.push_text(byte);
        }
        self.sequence.push(byte);
        // ECMA-48: after `ESC [`, parameters follow up to a final byte from `@` on.
        let is_incomplete = matches!(self.sequence.as_slice(), [ESC] | [ESC, b'['] | [ESC, b'[', .., b' '..=b'?']);
        if !is_incomplete {
            self.end_sequence();
        }
    }

    fn end_sequence(&mut self) {
        let sequence = std::mem::take(&mut self.sequence);
        let is_needless = self.destination == Destination::Log || self.last_text == PROMPT_END;
        if self.writer == Writer::Firmware || (sequence == CURSOR_QUERY && is_needless) {
            return;
        }
        let may_start_reset = sequence == FULL_RESET || sequence == CLEAR;
        if may_start_reset && self.writer != Writer::Undecided {
            self.release();
        }
        self.held.extend(sequence);
        if FIRMWARE_RESETS.iter().any(|reset| self.held.ends_with(reset)) {
            self.held.clear();
            self.output.append(&mut self.text);
            self.writer = Writer::Undecided;
        } else if self.writer == Writer::Undecided {
            self.decide();
        } else if !FIRMWARE_RESETS.iter().any(|reset| reset.starts_with(&self.held)) {
            self.release();
        }
    }

    fn push_text(&mut self, byte: u8) {
        self.last_text = [self.last_text[1], byte];
        match self.writer {
            Writer::Guest | Writer::UefiShell => {
                self.release();
                self.output.push(byte);
            }
            Writer::Undecided if self.held.is_empty() && byte.is_ascii_whitespace() => self.output.push(byte),
            Writer::Undecided => {
                self.held.push(byte);
                self.text.push(byte);
                self.decide();
            }
            Writer::Firmware => self.continue_message(byte),
        }
    }

    fn continue_message(&mut self, byte: u8) {
        self.output.push(byte);
        self.text.push(byte);
        // SeaBIOS omits the newline after "Booting from DVD/CD..." if the loader moves the cursor first.
        let has_ended = byte == b'\n' || self.text.ends_with(b"...") || self.text.len() >= HELD_BYTES_MAX;
        if self.destination == Destination::Log && self.text.ends_with(UEFI_SHELL) {
            self.writer = Writer::UefiShell;
            self.text.clear();
        } else if has_ended {
            self.writer = Writer::Undecided;
            self.text.clear();
        }
    }

    fn decide(&mut self) {
        let line = self.text.trim_ascii_start();
        if MESSAGES.contains(&line) {
            self.held.clear();
            self.output.append(&mut self.text);
            self.writer = Writer::Firmware;
        } else if self.held.len() >= HELD_BYTES_MAX || !MESSAGES.iter().any(|message| message.starts_with(line)) {
            self.hand_over();
        }
    }

    /// A loader that draws a menu needs its empty screen. One that prints lines does not.
    fn hand_over(&mut self) {
        let clears = self.held.windows(CLEAR.len()).any(|bytes| bytes == CLEAR);
        let moves_cursor = self.held.windows(2).any(|bytes| matches!(bytes, [b'0'..=b'9' | b'[', b'H']));
        self.output.extend(if clears && moves_cursor { &self.held } else { &self.text });
        self.held.clear();
        self.text.clear();
        self.writer = Writer::Guest;
    }

    /// The held sequences are not a reset.
    fn release(&mut self) {
        if self.writer == Writer::Guest {
            self.output.extend(&self.held);
        }
        self.held.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BIOS: &str = "^c^[?7l^[2J^[0m";
    const UEFI: &str = "^[2J^[01;01H^[=3h^[2J^[01;01H";

    /// `^` stands for ESC. The input arrives byte by byte, as it does from a serial port.
    fn filtered(destination: Destination, input: &str) -> String {
        let mut filter = ConsoleFilter::new(destination);
        let mut output = Vec::from_iter(input.replace('^', "\x1b").bytes().flat_map(|byte| filter.push(&[byte])));
        output.extend(filter.flush());
        String::from_utf8(output).unwrap().replace('\x1b', "^")
    }

    #[test]
    fn the_firmware_keeps_only_its_text_and_a_loader_its_menu() {
        for (input, expected) in [
            (
                format!("{BIOS}Sea^[01;03H^[01;04HBIOS (1)\r\nBooting from ROM..{BIOS}.\r\nLinux\r\n/ # ^[6n"),
                "SeaBIOS (1)\r\nBooting from ROM...\r\nLinux\r\n/ # ",
            ),
            (format!("Loading\r\n{BIOS}Linux ^[32mOK"), "Loading\r\nLinux ^[32mOK"),
            (format!("{BIOS}Booting from CD...^[2J^[02;24HBoot menu"), "Booting from CD...^[2J^[02;24HBoot menu"),
            (format!("{UEFI}{UEFI}^[8;025;080tBdsDxe: a\r\n^[2J^[01;01HGRUB"), "BdsDxe: a\r\n^[2J^[01;01HGRUB"),
            (format!("^[2J{UEFI}"), "^[2J"),
            (format!("{BIOS}Boot"), "Boot"),
        ] {
            for destination in [Destination::Log, Destination::Live] {
                assert_eq!(filtered(destination, &input), expected);
            }
        }
    }

    #[test]
    fn a_guests_own_output_is_unchanged() {
        let endless = format!("^[{}", "1;".repeat(HELD_BYTES_MAX));
        for input in ["^c^[H^[2Jä^[?7l^[1m", "^[2J^[01;01H", "^^\n^ä^]0;title\x07^", "SeaBIOS (^[1m", &endless] {
            assert_eq!(filtered(Destination::Log, input), input);
        }
    }

    #[test]
    fn queries_and_the_uefi_shell_work_only_live() {
        assert_eq!(filtered(Destination::Live, "size^[6n"), "size^[6n");
        assert_eq!(filtered(Destination::Log, "size^[6n"), "size");
        let shell = format!("{UEFI}BdsDxe: \"EFI Internal Shell\"\n^[2J^[01;01HShell>{UEFI}BdsDxe: a\nb^[1m");
        assert!(filtered(Destination::Live, &shell).contains("\n^[2J^[01;01HShell>"));
        assert!(filtered(Destination::Log, &shell).ends_with("\nShell>BdsDxe: a\nb^[1m"));
    }
}
