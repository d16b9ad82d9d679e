//! Creates the empty data directory of the new version, with the properties of the old data.

use std::path::Path;
use std::time::Duration;

use quorate_host::fs;
use serde::Deserialize;

use super::Error;
use crate::data_dir::external_dirs;
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{Command, OsUser};
use crate::sql::connection;
use crate::sql::session::SqlSession;
use crate::tools::controldata::ControlData;
use crate::upgrade::skeleton::{self, Skeleton, Source, blocking_as, server};

const INITDB_TIMEOUT: Duration = Duration::from_secs(300);
/// The first major version in which data checksums are the default.
const CHECKSUMS_BY_DEFAULT_MAJOR: u32 = 18;
/// File in the new directory that passes the name of the bootstrap superuser to the conversion.
const SUPERUSER_FILE: &str = "quorate.superuser";

/// Returns an [`InitdbProfile`] as JSON, in which columns that a version lacks are simply absent.
/// It is in hexadecimal after a marker, so that it can be found in the output of single-user mode.
const PROFILE_SQL: &str = "SELECT 'json:' || encode(convert_to((to_jsonb(d) || jsonb_build_object(\
    'superuser', pg_get_userbyid(10), 'encoding', pg_encoding_to_char(d.encoding)))::text, \
    'UTF8'), 'hex') AS profile FROM pg_database d WHERE datname = 'template0'";

/// The properties of old data that `initdb` must repeat, apart from those in the control file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct InitdbProfile {
    /// Name of the bootstrap superuser, the role with OID 10.
    superuser: String,
    encoding: String,
    datcollate: String,
    datctype: String,
    datlocprovider: Option<String>,
    #[serde(alias = "daticulocale")]
    datlocale: Option<String>,
    daticurules: Option<String>,
}

impl InitdbProfile {
    /// Asks a running server.
    pub async fn query(session: &mut SqlSession) -> Result<Self, connection::Error> {
        let row = session.row(PROFILE_SQL).await?;
        let invalid = || connection::Error::InvalidColumn("profile".to_owned());
        Self::parse(row.text("profile")?).ok_or_else(invalid)
    }

    pub(super) async fn from_skeleton(skeleton: &Skeleton) -> Result<Self, skeleton::Error> {
        let (Source { binaries, user, .. }, pgdata) = (&skeleton.source, skeleton.pgdata());
        let action = "read the encoding and locale of template0";
        let output = server::single_user(binaries, user, &pgdata, &[], PROFILE_SQL, action).await?;
        let message = "the database does not exist".to_owned();
        Self::parse(&output).ok_or(skeleton::Error::SingleUser { action, message })
    }

    fn parse(output: &str) -> Option<Self> {
        server::parse_json(output)
    }

    fn arguments(&self) -> Vec<String> {
        let mut all = vec![
            format!("--username={}", self.superuser),
            format!("--encoding={}", self.encoding),
            format!("--lc-collate={}", self.datcollate),
            format!("--lc-ctype={}", self.datctype),
        ];
        let provider = match self.datlocprovider.as_deref() {
            Some("i") => "icu",
            Some("b") => "builtin",
            _ => return all,
        };
        all.push(format!("--locale-provider={provider}"));
        all.extend(self.datlocale.iter().map(|locale| format!("--{provider}-locale={locale}")));
        all.extend(self.daticurules.iter().map(|rules| format!("--icu-rules={rules}")));
        all
    }
}

/// Runs `initdb` before the write pause, for old data with this profile and control file. `dir`
/// appears only once it is complete. Its parent must belong to `user`. It is not synced, because
/// `pg_upgrade` deletes most of it, which is faster for files that were never written to disk.
pub async fn prepare(
    new: &Binaries,
    user: &OsUser,
    profile: &InitdbProfile,
    old: &ControlData,
    dir: &Path,
) -> Result<(), Error> {
    let partial = dir.with_extension("partial");
    let stale = [dir.to_owned(), partial.clone()];
    let remove = move || Ok(stale.iter().try_for_each(|path| external_dirs::remove_any(path))?);
    blocking_as::<_, Error>(user, dir, remove).await?;
    run(new, user, profile, old, &partial).await?;
    let to = dir.to_owned();
    blocking_as(user, dir, move || Ok(files::rename(&partial, &to)?)).await
}

pub(super) async fn run(
    new: &Binaries,
    user: &OsUser,
    profile: &InitdbProfile,
    old: &ControlData,
    dir: &Path,
) -> Result<(), Error> {
    let checksums = match old.checksum_version {
        0 => (new.major() >= CHECKSUMS_BY_DEFAULT_MAJOR).then_some("--no-data-checksums"),
        _ => Some("--data-checksums"),
    };
    Command::new(&new.program("initdb"), user, INITDB_TIMEOUT)
        .args(profile.arguments())
        .args(checksums)
        .arg("--no-sync")
        .arg(format!("--wal-segsize={}", old.segment_bytes >> 20))
        // These rules end up in the package, so the conversion uses a file of its own.
        .args(["--auth=reject", "--lc-messages=C", "--pgdata"])
        .arg(dir)
        .supervised()
        .run_ok()
        .await?;
    let (path, name) = (dir.join(SUPERUSER_FILE), profile.superuser.clone());
    blocking_as(user, dir, move || Ok(skeleton::write(&path, &name)?)).await
}

/// Returns the name of the bootstrap superuser in a new directory, and removes its file.
pub(super) async fn take_superuser(user: &OsUser, dir: &Path) -> Result<String, Error> {
    let path = dir.join(SUPERUSER_FILE);
    blocking_as(user, dir, move || {
        let name = fs::read_to_string(&path).map_err(|e| files::Error::new("read", &path, e))?;
        fs::remove_file(&path).map_err(|e| files::Error::new("remove", &path, e))?;
        Ok(name)
    })
    .await
}

#[cfg(test)]
mod tests {
    use quorate_types::hex;

    use super::*;

    #[test]
    fn locale_providers_of_all_versions_become_arguments() {
        let arguments = |columns: &str| {
            let json = format!(
                r#"{{"superuser":"a b","encoding":"UTF8","datcollate":"C","datctype":"C"{columns}}}"#
            );
            let output = format!("1: profile = \"json:{}\"\t(typeid = 25)", hex::encode(json));
            InitdbProfile::parse(&output).unwrap().arguments().join(" ")
        };
        let libc = "--username=a b --encoding=UTF8 --lc-collate=C --lc-ctype=C";
        assert_eq!(arguments(""), libc);
        assert_eq!(arguments(r#","datlocprovider":"c","daticulocale":null"#), libc);
        assert_eq!(
            arguments(r#","datlocprovider":"i","daticulocale":"de","daticurules":"&a<b""#),
            format!("{libc} --locale-provider=icu --icu-locale=de --icu-rules=&a<b")
        );
        assert_eq!(
            arguments(r#","datlocprovider":"b","datlocale":"C.UTF-8""#),
            format!("{libc} --locale-provider=builtin --builtin-locale=C.UTF-8")
        );
    }
}
