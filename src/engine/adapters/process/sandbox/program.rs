//! An execvp(3) whose paths, arguments and environment are prepared before the fork.

use nix::errno::Errno;
use nix::unistd::execve;
use std::collections::BTreeMap;
use std::ffi::{CString, NulError};
use std::io;

/// Runs a script that has no `#!` line, as in execvp(3).
const SHELL: &std::ffi::CStr = c"/bin/sh";

pub(crate) struct Program {
    /// The paths to try, in order.
    candidates: Vec<CString>,
    argv: Vec<CString>,
    env: Vec<CString>,
}

impl Program {
    /// Resolves a program by its path, or by its name in the PATH of `env`. Fails if `argv` is empty or a string
    /// contains a NUL.
    pub(crate) fn new(argv: &[String], env: &BTreeMap<String, String>) -> io::Result<Program> {
        let name = argv.first().ok_or_else(|| io::Error::other("no program to run"))?;
        let candidates = if name.contains('/') {
            vec![name.clone()]
        } else {
            let path = env.get("PATH").map_or("", String::as_str);
            // An empty entry means the working directory.
            path.split(':').map(|dir| if dir.is_empty() { name.clone() } else { format!("{dir}/{name}") }).collect()
        };
        let to_c_strings =
            |texts: &mut dyn Iterator<Item = String>| texts.map(CString::new).collect::<Result<Vec<_>, NulError>>();
        Ok(Program {
            candidates: to_c_strings(&mut candidates.into_iter())?,
            argv: to_c_strings(&mut argv.iter().cloned())?,
            env: to_c_strings(&mut env.iter().map(|(name, value)| format!("{name}={value}")))?,
        })
    }

    /// Replaces this process with the program. Returns only on failure.
    pub(super) fn execute(&self) -> io::Error {
        let mut errno = Errno::ENOENT;
        for candidate in &self.candidates {
            let mut error = exec(candidate, &self.argv, &self.env);
            if error == Errno::ENOEXEC {
                let script = [&[SHELL.to_owned(), candidate.clone()], self.argv.get(1..).unwrap_or_default()].concat();
                error = exec(SHELL, &script, &self.env);
            }
            match error {
                Errno::ENOENT | Errno::ENOTDIR => {}
                // A later candidate may be executable.
                Errno::EACCES => errno = error,
                error => return error.into(),
            }
        }
        errno.into()
    }
}

fn exec(path: &std::ffi::CStr, argv: &[CString], env: &[CString]) -> Errno {
    match execve(path, argv, env) {
        Err(error) => error,
        Ok(never) => match never {},
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates_for(name: &str, path: Option<&str>) -> Vec<String> {
        let env = path.map(|path| ("PATH".to_owned(), path.to_owned())).into_iter().collect();
        let program = Program::new(&[name.to_owned()], &env).unwrap();
        program.candidates.into_iter().map(|candidate| candidate.into_string().unwrap()).collect()
    }

    #[test]
    fn path_lookup_matches_execvp() {
        assert_eq!(candidates_for("true", Some("/usr/bin:/bin")), ["/usr/bin/true", "/bin/true"]);
        assert_eq!(candidates_for("true", Some("/bin:")), ["/bin/true", "true"]);
        assert_eq!(candidates_for("./true", Some("/bin")), ["./true"]);
        assert_eq!(candidates_for("true", None), ["true"]);
        assert!(Program::new(&[], &BTreeMap::new()).is_err());
    }
}
