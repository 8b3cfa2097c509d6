//! `node install`: sets a node up as a systemd service, with the files that the Debian package has.
//!
//! Every step can be repeated. A data directory is created for a new cluster only once, and by the service's user, who owns
//! the directory above it. A *record* next to the configuration says that this has happened, and has the digests of the files
//! that were installed last.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{CredentialSource, certificate_file, host_files};
use consensusctl_core::machine::Hasher;
use consensusctl_core::text::error_message;
use consensusctl_core::{NodeId, SuggestedCommand};
use consensusctl_net::tls::keeping_revocations;
use consensusctl_wal::{RealDisk, directory_owner, small_file_owner};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{User, geteuid};
use serde_json::json;

use super::init::Origin;
use crate::shell::cluster_files::{INSTALLED_CONFIG, INSTALLED_DATA, installed_data_dir};
use crate::shell::files;
use crate::{CliContext, CliError, CliResult};

pub(super) const HELP: &str = "\
Run it as root, in the host's folder from `cluster new` or `member add`. It creates the user `consensusctl`, and copies this \
program to /usr/local/bin unless a package has installed it. The configuration and keys go to /etc/consensusctl, and the data \
to /var/lib/consensusctl.

Run it again to install a new program, configuration or key. That restarts the node, and keeps its data, and \
the files that have changed only in /etc/consensusctl.";

const UNIT: &str = include_str!("../../../systemd/consensusctl@.service");
const SYSUSERS: &str = include_str!("../../../systemd/consensusctl.sysusers");
const TMPFILES: &str = include_str!("../../../systemd/consensusctl.tmpfiles");

const PACKAGED: &str = "/usr/bin/consensusctl";
const PROGRAM: &str = "/usr/local/bin/consensusctl";
const LOGS: &str = "/var/log/consensusctl";
const MARKERS: &str = "/var/lib/consensusctl-markers";
const VOLATILE_MARKERS: &str = "/run/consensusctl";

/// Opens the `backup` for a cluster with this `config`, if it is intact and genuine.
fn open_checked(
    context: &mut CliContext<'_>,
    origin: &Origin,
    backup: &Path,
    config: &ClusterConfig,
) -> CliResult<std::fs::File> {
    let stored = files::stored(backup)?;
    let file = (*stored).as_ref();
    origin.provenance.read(context, file, Some(config))?;
    std::fs::File::open(file).map_err(|error| CliError::cannot("read", backup, error))
}

pub(super) fn run(
    context: &mut CliContext<'_>,
    config: &ClusterConfig,
    file: &Path,
    id: NodeId,
    origin: &Origin,
) -> CliResult {
    let data_dir = installed_data_dir(id);
    check(config, file, id)?;
    let record = Path::new(INSTALLED_CONFIG)
        .with_file_name(format!("node-{id}-of-{:016x}.initialised", config.cluster_id));
    let markers = [MARKERS, VOLATILE_MARKERS].map(|dir| Path::new(dir).join(format!("node-{id}")));
    let creates =
        origin.restore.is_some() || !super::init::has_data(&data_dir) && (origin.join || !record.exists());
    if creates && !origin.join {
        check_first_start(id, &record, &markers)?;
    }
    let backup = origin.restore.as_deref().map(|it| open_checked(context, origin, it, config)).transpose()?;
    umask(Mode::from_bits_truncate(0o022));
    let program = install_program()?;
    let user = User::from_name("consensusctl")
        .ok()
        .flatten()
        .ok_or_else(|| CliError::failed("the user consensusctl was not created"))?;
    let uid = user.uid.as_raw();
    let gid = user.gid.as_raw();
    let digests = install_files(context, config, file, id, (uid, gid), &record)?;
    if creates {
        let mut init = Command::new(program);
        init.args(["node", "init", "--id", &id.to_string(), "--config", INSTALLED_CONFIG, "--data-dir"])
            .arg(&data_dir);
        init.args(origin.join.then_some("--join"))
            .uid(uid)
            .gid(gid)
            .current_dir("/")
            .env("TMPDIR", INSTALLED_DATA);
        // The first start is recorded there. The service's user may not write next to the configuration.
        init.env("CONSENSUSCTL_STATE_DIR", MARKERS);
        if let Some(backup) = backup {
            origin.bump.warning().inspect(|text| context.out.warn(text));
            // The backup has been checked, with files that the service's user may be unable to read.
            init.args(["--restore", "-", "--unverified"]).stdin(backup);
            init.args(origin.bump.bump_revision.map(|bump| format!("--bump-revision={bump}")));
            init.args(origin.bump.mark_compacted.map(|marks| format!("--mark-compacted={marks}")));
        }
        execute(&mut init)?;
        // A marker of an earlier cluster on this host would keep the node from starting.
        for marker in markers {
            let cluster_id = small_file_owner(&RealDisk, &marker).map_or(0, |owner| owner.cluster_id);
            let _ = fs::rename(&marker, marker.with_added_extension(format!("{cluster_id:016x}.old")));
        }
    }
    write(&record, digests.as_bytes(), PRIVATE)?;

    let unit = format!("consensusctl@{id}");
    let device =
        |dir: &Path| dir.metadata().or_else(|_| fs::metadata(INSTALLED_DATA)).map(|it| it.dev()).ok();
    if device(&data_dir) != device(Path::new(MARKERS)) {
        let text = format!("# The data has a volume of its own.\n[Service]\nEnvironment=MARKERS={MARKERS}\n");
        write(
            format!("/etc/systemd/system/{unit}.service.d/markers.conf").as_ref(),
            text.as_bytes(),
            PUBLIC,
        )?;
    }
    execute(Command::new("systemctl").arg("daemon-reload"))?;
    execute(Command::new("systemctl").args(["enable", &unit]))?;
    // This fails if the unit is not loaded. Otherwise, one that has failed too often would not start.
    let _ = execute(Command::new("systemctl").args(["reset-failed", &unit]));
    let show_log = SuggestedCommand::external("journalctl").option("-u", &unit);
    execute(Command::new("systemctl").args(["restart", &unit]))
        .map_err(|error| error.hint(format!("see why with: {show_log}")))?;
    let text = format!("node {id} runs as the service {unit}; its data is in {}", data_dir.display());
    context.out.result(&json!({ "id": id, "unit": unit, "data_dir": data_dir }), &text)
}

/// Installs a node's configuration and key files, and returns a list of their digests.
///
/// The file `record` holds that list from the previous installation. A source file that has not changed since then is
/// skipped, because copying it would undo renewals, revocations and edits in the installed copy.
fn install_files(
    context: &mut CliContext<'_>,
    config: &ClusterConfig,
    file: &Path,
    id: NodeId,
    (uid, gid): (u32, u32),
    record: &Path,
) -> CliResult<String> {
    let last = fs::read_to_string(record).unwrap_or_default();
    let mut digests = Vec::new();
    let keys = host_files(config, file, id).into_iter().skip(1).map(|name| {
        // The node replaces only the certificate that the cluster's own CA has issued.
        let is_own = config.pki.is_none() && name == certificate_file(Path::new(""), id);
        (
            file.with_file_name(&name),
            Path::new(INSTALLED_CONFIG).with_file_name(name),
            if is_own { (uid, gid, 0o600) } else { (0, gid, 0o640) },
        )
    });
    for (from, to, access) in
        keys.filter(|(from, ..)| from.exists()).chain([(file.into(), INSTALLED_CONFIG.into(), PUBLIC)])
    {
        let new = String::from_utf8_lossy(&read(&from)?).into_owned();
        let old = read_regular(&to);
        let line =
            |text: &str| format!("{} {}\n", Hasher::new(0).bytes(text.as_bytes()).finish(), to.display());
        digests.push(line(&new));
        if let Some(old) = old.as_ref().filter(|old| **old != new) {
            if last.contains(&line(&new)) {
                context
                    .out
                    .note(&format!("keeping {}, which has changed since it was installed", to.display()));
                continue;
            } else if !last.contains(&line(old)) {
                write(&to.with_added_extension("old"), old.as_bytes(), PRIVATE)?;
                context.out.warn(&format!(
                    "replacing {0}; any changes that were made here are in {0}.old",
                    to.display()
                ));
            }
        }
        let old = old.filter(|_| access.0 == uid).unwrap_or_default();
        write(&to, keeping_revocations(&new, &old).as_bytes(), access)?;
    }
    Ok(digests.concat())
}

/// Fails if node `id` may have run in this cluster before. With a new data directory, the node could contradict its
/// earlier votes.
fn check_first_start(id: NodeId, record: &Path, markers: &[PathBuf]) -> CliResult {
    if record.exists() {
        return Err(CliError::usage(format!(
            "node {id} of this cluster was installed before; nothing was changed"
        ))
        .hint(
            "leave out --restore; or restore all nodes, as a new cluster: see `cluster new --replace-id`",
        ));
    }
    let mut files = fs::read_dir(record.with_file_name("")).into_iter().flatten().flatten();
    let had_other_cluster =
        files.any(|it| it.file_name().to_string_lossy().starts_with(&format!("node-{id}-of-")));
    match markers.iter().find(|marker| !had_other_cluster && marker.exists()) {
        Some(marker) => {
            Err(CliError::usage(format!("a node {id} has run on this host before; nothing was changed"))
                .hint(format!(
                    "if it has lost its data, use --join; if this is a new cluster, remove {}",
                    marker.display()
                )))
        }
        None => Ok(()),
    }
}

/// Checks the preconditions of `node install`, such as systemd and root privileges, before anything is changed.
fn check(config: &ClusterConfig, file: &Path, id: NodeId) -> CliResult {
    if !Path::new("/run/systemd/system").exists() {
        return Err(CliError::failed("this host does not run systemd").hint("run `consensusctl node init` once, and let your service manager run `consensusctl node --rejoin`"));
    }
    if !geteuid().is_root() {
        return Err(CliError::usage("only root can install a service").hint("repeat the command with sudo"));
    }
    if config.data_dir.as_ref().is_some_and(|dir| dir != Path::new(INSTALLED_DATA)) {
        return Err(CliError::usage(format!(
            "the service keeps its data in {INSTALLED_DATA}, but {} has another `data_dir`",
            file.display()
        ))
        .hint(format!("remove the setting, and mount the volume at {INSTALLED_DATA}")));
    }
    if config.log.file.as_ref().is_some_and(|file| !file.starts_with(LOGS)) {
        return Err(CliError::usage(format!("the service can write a `log_file` only in {LOGS}")));
    }
    CredentialSource::new(config, id, &certificate_file(file.parent().unwrap_or(Path::new("")), id))
        .load()?;
    // All nodes on a host share the configuration.
    for entry in fs::read_dir(INSTALLED_DATA).into_iter().flatten().flatten() {
        if let Ok(Some(owner)) = directory_owner(&RealDisk, &entry.path())
            && owner.cluster_id != config.cluster_id
            && entry.file_name() == *format!("node-{}", owner.node)
        {
            return Err(CliError::failed(format!(
                "{} holds the data of another cluster; nothing was changed",
                entry.path().display()
            ))
            .hint("if that cluster has ended, stop its service, and move the directory aside"));
        }
    }
    Ok(())
}

/// Installs this binary and its systemd files, unless they come from the Debian package. Returns the installed binary's
/// path.
fn install_program() -> CliResult<&'static str> {
    let this = std::env::current_exe()
        .map_err(|error| CliError::failed(format!("cannot find this program: {error}")))?;
    if this == Path::new(PACKAGED) && Path::new("/usr/lib/systemd/system/consensusctl@.service").exists() {
        return Ok(PACKAGED);
    }
    write(PROGRAM.as_ref(), &read(&this)?, (0, 0, 0o755))?;
    write(
        "/etc/systemd/system/consensusctl@.service".as_ref(),
        UNIT.replace(PACKAGED, PROGRAM).as_bytes(),
        PUBLIC,
    )?;
    write("/etc/sysusers.d/consensusctl.conf".as_ref(), SYSUSERS.as_bytes(), PUBLIC)?;
    write("/etc/tmpfiles.d/consensusctl.conf".as_ref(), TMPFILES.as_bytes(), PUBLIC)?;
    execute(Command::new("systemd-sysusers").arg("consensusctl.conf"))?;
    execute(Command::new("systemd-tmpfiles").args(["--create", "consensusctl.conf"]))?;
    Ok(PROGRAM)
}

/// The user, the group and the mode of a file.
type FileAccess = (u32, u32, u32);
const PUBLIC: FileAccess = (0, 0, 0o644);
const PRIVATE: FileAccess = (0, 0, 0o600);

/// Reads `file` as text. Returns `None` if it cannot be read or is not a regular file.
///
/// The file type is checked because the account that runs the service could have replaced the file with a symbolic link
/// or a pipe.
fn read_regular(file: &Path) -> Option<String> {
    file.symlink_metadata().ok().filter(fs::Metadata::is_file).and_then(|_| fs::read_to_string(file).ok())
}

fn read(file: &Path) -> CliResult<Vec<u8>> {
    fs::read(file).map_err(|error| CliError::cannot("read", file, error))
}

/// Atomically replaces the file at `path`. A symbolic link at `path` is not followed.
fn write(path: &Path, contents: &[u8], (user, group, mode): FileAccess) -> CliResult {
    let dir = path.parent().unwrap_or(Path::new("/"));
    let replace = || -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
        let mut new = tempfile::NamedTempFile::new_in(dir)?;
        new.write_all(contents)?;
        fchown(&new, Some(user), Some(group))?;
        new.as_file().set_permissions(Permissions::from_mode(mode))?;
        new.as_file().sync_all()?;
        new.persist(path)?;
        fs::File::open(dir)?.sync_all()
    };
    replace().map_err(|error| CliError::cannot("write", path, error))
}

fn execute(command: &mut Command) -> CliResult {
    let program = Path::new(command.get_program()).to_owned();
    let output = command.output().map_err(|error| CliError::cannot("run", &program, error))?;
    if output.status.success() {
        return Ok(());
    }
    let messages = String::from_utf8_lossy(&output.stderr);
    let reason = error_message(&messages).unwrap_or(messages.trim());
    Err(CliError::failed(format!("{}: {reason}", program.display())))
}
