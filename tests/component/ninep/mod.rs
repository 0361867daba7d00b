//! 9P tests: the codec, the server on a toy tree, the client, and third-party clients.

mod abuse;
mod cli;
mod client;
mod codec;
mod hostile;
mod linux;
mod mutations;
mod oracle;
mod places;
mod plain;
mod python;
mod random;
mod raw;
mod recorded;
mod rules;
mod tools;
mod toy;
mod trace;
