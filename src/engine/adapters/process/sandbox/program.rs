//! A program with its words and variables, as the kernel wants them: made before there is the process that becomes it.

use nix::errno::Errno;
use nix::unistd::execve;
use std::collections::BTreeMap;
use std::ffi::{CString, NulError};
use std::io;

/// Who reads a script that does not say it itself (execvp(3)).
const SHELL: &std::ffi::CStr = c"/bin/sh";

pub(crate) struct Program {
    /// Where it may be, in the order in which it is looked for.
    places: Vec<CString>,
    words: Vec<CString>,
    variables: Vec<CString>,
}

impl Program {
    /// By its path, or by its name in the PATH that it has itself.
    ///
    /// # Errors
    /// There is no word, or one has a NUL in it.
    pub(crate) fn new(words: &[String], variables: &BTreeMap<String, String>) -> io::Result<Program> {
        let name = words.first().ok_or_else(|| io::Error::other("there is no program"))?;
        let places = if name.contains('/') {
            vec![name.clone()]
        } else {
            let path = variables.get("PATH").map_or("", String::as_str);
            // An empty one is the working folder.
            path.split(':')
                .map(|folder| if folder.is_empty() { name.clone() } else { format!("{folder}/{name}") })
                .collect()
        };
        let all =
            |texts: &mut dyn Iterator<Item = String>| texts.map(CString::new).collect::<Result<Vec<_>, NulError>>();
        Ok(Program {
            places: all(&mut places.into_iter())?,
            words: all(&mut words.iter().cloned())?,
            variables: all(&mut variables.iter().map(|(name, value)| format!("{name}={value}")))?,
        })
    }

    /// Comes back only if it can't be started.
    pub(super) fn become_it(&self) -> io::Error {
        let mut why = Errno::ENOENT;
        for place in &self.places {
            let mut error = exec(place, &self.words, &self.variables);
            if error == Errno::ENOEXEC {
                let script = [&[SHELL.to_owned(), place.clone()], self.words.get(1..).unwrap_or_default()].concat();
                error = exec(SHELL, &script, &self.variables);
            }
            match error {
                Errno::ENOENT | Errno::ENOTDIR => {}
                // There may be one behind it that may be started.
                Errno::EACCES => why = error,
                error => return error.into(),
            }
        }
        why.into()
    }
}

fn exec(path: &std::ffi::CStr, words: &[CString], variables: &[CString]) -> Errno {
    match execve(path, words, variables) {
        Err(error) => error,
        Ok(never) => match never {},
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(name: &str, path: Option<&str>) -> Vec<String> {
        let variables = path.map(|path| ("PATH".to_owned(), path.to_owned())).into_iter().collect();
        let program = Program::new(&[name.to_owned()], &variables).unwrap();
        program.places.into_iter().map(|place| place.into_string().unwrap()).collect()
    }

    #[test]
    fn it_is_looked_for_as_execvp_does() {
        assert_eq!(places("true", Some("/usr/bin:/bin")), ["/usr/bin/true", "/bin/true"]);
        assert_eq!(places("true", Some("/bin:")), ["/bin/true", "true"]);
        assert_eq!(places("./true", Some("/bin")), ["./true"]);
        assert_eq!(places("true", None), ["true"]);
        assert!(Program::new(&[], &BTreeMap::new()).is_err());
    }
}
