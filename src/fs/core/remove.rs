//! Unlink and rmdir, and the errors for attempts to create or rename files.

use super::qid::{LINK, QidParts};
use super::resolve::Resolved;
use super::server::Server;
use super::table::{FileContent, KindTable, Subdirectory};
use super::walk::walk;
use blixard_engine_state::{Command, Principal};
use blixard_fs_tree::{Caller, Completion, CreateKind, QidPath, gone};
use blixard_text::{Code, Refusal, attrs::shown};

pub(super) fn remove(server: &Server, caller: &Caller, dir: QidPath, name: &str, directory: bool) -> Completion<()> {
    let (server, caller) = (server.clone(), caller.clone());
    match removal_command(&server, &caller, dir, name, directory) {
        Err(refusal) => Completion::Now(Err(server.record_error_at(&caller, dir, refusal))),
        Ok(command) => Completion::Later(Box::pin(async move {
            let done = server.engine().submit(Principal::User(caller.user.clone()), vec![command]).await;
            done.map(drop).map_err(|refusal| server.record_error_at(&caller, dir, refusal))
        })),
    }
}

/// The command that implements an unlink or rmdir.
fn removal_command(
    server: &Server,
    caller: &Caller,
    dir: QidPath,
    name: &str,
    directory: bool,
) -> Result<Command, Refusal> {
    let (state, qid_path) = (server.state(), walk(server, caller, dir, name)?);
    let resolved = server.resolve(&state, caller, qid_path)?;
    let refused = server.refused_unlinks();
    match (&resolved, directory) {
        (Resolved::File(..) | Resolved::KindFile(..), false) => refused.record_unlink(caller, dir),
        (Resolved::KindDir(_) | Resolved::Subdirectory(_, _, None), true) => refused.record_rmdir(caller, qid_path),
        (Resolved::Object(..) | Resolved::Link(_) | Resolved::Subdirectory(..), true) => {
            let parts = QidParts::unpack(qid_path);
            let target = if parts.file == LINK { QidParts { file: 0, ..parts }.pack() } else { qid_path };
            refused.check_not_emptying(caller, target)?;
            refused.check_not_emptying(caller, dir)?;
        }
        _ => {}
    }
    let not_permitted = |message: String| Err(Refusal::not_permitted(message));
    match (resolved, directory) {
        (Resolved::Object(..) | Resolved::Link(_), true) => {
            let parts = QidParts::unpack(qid_path);
            let kind = server.layout().kind(parts.kind).ok_or_else(gone)?;
            (kind.delete)(&state, parts.object).ok_or_else(|| rmdir_error(kind, name))
        }
        (Resolved::Subdirectory(Subdirectory { delete: Some(delete), .. }, _, Some(member)), true) => {
            Ok(delete(QidParts::unpack(qid_path).object, member))
        }
        (Resolved::Object(..) | Resolved::Subdirectory(..) | Resolved::KindDir(_) | Resolved::Root, false) => {
            Err(Refusal::new(Code::IsDirectory, "invalid rm: this is a directory; rmdir deletes an object"))
        }
        (Resolved::Link(_), false) => not_permitted(format!(
            "no permission to rm '{}': it is an object's name; write `set name=` to its ctl to remove the name, \
             or use rmdir to delete the object",
            shown(name)
        )),
        (Resolved::File(_, Some(_)), false) => not_permitted(format!(
            "no permission to rm '{}': it belongs to its object; rmdir deletes the object",
            shown(name)
        )),
        (Resolved::File(..) | Resolved::KindFile(..), true) => {
            Err(Refusal::new(Code::NotDirectory, "invalid rmdir: this is not a directory"))
        }
        _ => not_permitted(format!("no permission to remove '{}': it is part of the tree", shown(name))),
    }
}

/// The error for a kind without rmdir, with the verb that comes closest.
fn rmdir_error(kind: &KindTable, name: &str) -> Refusal {
    let mut verbs = kind.object_files.iter().flat_map(|file| match file.content {
        FileContent::Ctl(verbs) => verbs,
        _ => &[],
    });
    let hint = match verbs.find(|verb| matches!(verb.name, "remove" | "disable")) {
        Some(verb) => format!("; write `{}` to {}/ctl instead", verb.name, shown(name)),
        None => String::new(),
    };
    Refusal::not_permitted(format!(
        "no permission for rmdir: objects in /{} cannot be deleted with it{hint}",
        kind.name
    ))
}

/// The error for an attempt to create a file, with a hint at the supported way.
pub(super) fn creation_error(
    server: &Server,
    caller: &Caller,
    dir: QidPath,
    name: &str,
    creation: CreateKind,
) -> Refusal {
    let hint = match server.resolve(&server.state(), caller, dir) {
        Ok(Resolved::KindDir(kind)) if kind.files.iter().any(|f| f.name == "new") => {
            format!("to create an object, write attributes to /{}/new", kind.name)
        }
        _ => "nothing can be created here".to_owned(),
    };
    let name = shown(name);
    Refusal::not_permitted(match creation {
        CreateKind::File => {
            format!("no permission to create the file '{name}': {hint}; write to the existing files")
        }
        CreateKind::Directory => format!("no permission for mkdir '{name}': {hint}"),
        CreateKind::Link => {
            format!("no permission for a link '{name}': names are set with `set name=` in an object's ctl")
        }
        CreateKind::Special => format!("no permission for a special file '{name}': {hint}"),
        CreateKind::Rename => {
            format!("no permission to rename to '{name}': write `set name=` to the object's ctl instead")
        }
        CreateKind::Attributes => {
            "no permission: owners, modes and times in this tree are derived from the cluster state".to_owned()
        }
    })
}
