//! Tests of directory repositories on file systems without hard links, and of cleanup after killed
//! writers.

use std::fs::File;
use std::time::SystemTime;

use futures_util::future::join_all;

use super::*;

/// Makes system calls of this thread, and of the threads that it starts, fail with these error
/// numbers.
fn fail_system_calls(calls: &[(libc::c_long, i32)]) {
    let instruction = |code: u32, k, jf| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut filter = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for (call, errno) in calls {
        filter.push(instruction(libc::BPF_JMP | libc::BPF_JEQ, *call as u32, 1));
        filter.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | *errno as u32, 0));
    }
    filter.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0));
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: the kernel copies the program, which is valid during the call.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64), 0);
        let mode = u64::from(libc::SECCOMP_MODE_FILTER);
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program), 0);
    }
}

/// Runs a test in a new directory whose file system seems to lack these system calls.
fn on_share(calls: &[(libc::c_long, i32)], test: impl AsyncFnOnce(&Path) + Send) {
    let dir = tempfile::tempdir().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            fail_system_calls(calls);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(test(dir.path()));
        });
    });
}

const NO_ATOMIC_CREATE: [(libc::c_long, i32); 2] =
    [(libc::SYS_linkat, libc::ENOSYS), (libc::SYS_renameat2, libc::EINVAL)];

fn backdate(path: &Path) {
    let two_days_ago = SystemTime::now() - Duration::from_secs(48 * 3600);
    File::open(path).unwrap().set_modified(two_days_ago).unwrap();
}

#[test]
fn objects_are_written_once_without_hard_links() {
    let no_links = |errno| [(libc::SYS_linkat, errno)];
    for calls in [&no_links(libc::EPERM)[..], &no_links(libc::ENOTSUP), &NO_ATOMIC_CREATE] {
        on_share(calls, async |dir| {
            std::fs::write(dir.join("file"), "").unwrap();
            let linked = std::fs::hard_link(dir.join("file"), dir.join("link"));
            assert_eq!(linked.unwrap_err().raw_os_error(), Some(calls[0].1));
            assert_store_works(directory(dir)).await;

            let repositories = Repositories::directory(dir).unwrap();
            for round in 0..5 {
                let name = format!("race/{round}");
                let writes =
                    (0..4_u8).map(|writer| repositories.create(&name, vec![writer; 100].into()));
                let results = join_all(writes).await;
                let stored = std::fs::read(dir.join(&name)).unwrap();
                for (writer, result) in (0..).zip(results) {
                    assert_eq!(result.is_ok(), stored == [writer; 100], "{result:?}");
                }
            }
            assert_eq!(
                std::fs::read_dir(dir.join("race")).unwrap().count(),
                5,
                "files were left behind"
            );
        });
    }
}

#[test]
fn the_lock_of_a_killed_writer_expires() {
    on_share(&NO_ATOMIC_CREATE, async |dir| {
        let lock = File::create(dir.join("a#0")).unwrap();
        // In the future, so that it stays fresh however slowly the test runs.
        lock.set_modified(SystemTime::now() + Duration::from_secs(3600)).unwrap();
        let error = open(&[directory(dir)], 1).create("a", sample_content()).await.unwrap_err();
        assert_contains(&error.to_string(), "another process is writing the object");
        backdate(&dir.join("a#0"));
        Repositories::directory(dir).unwrap().create("a", sample_content()).await.unwrap();
    });
}

#[test]
fn a_share_that_forbids_deletion_raises_a_warning() {
    let mut calls = vec![(libc::SYS_unlinkat, libc::EPERM)];
    #[cfg(target_arch = "x86_64")]
    calls.push((libc::SYS_unlink, libc::EPERM));
    on_share(&calls, async |dir| {
        let repositories = open(&[directory(dir)], 1);
        repositories.create("a", sample_content()).await.unwrap();
        repositories.remove(&["a".to_owned()]).await.unwrap();
        assert_eq!((repositories.warnings().len(), &repositories.health()[0].failure), (1, &None));
    });
}

#[tokio::test]
async fn stale_temporary_files_are_removed_only_from_the_clusters_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let swept = ["main/7/pack/a#1", "main/7/wal/1/2/", "main/7/wal/1/"];
    let old = ["main/7/pack/a", "main/7/pack/b#c", "main/7/pack/", "other/a#1", "lost+found/"];
    let recent = ["main/7/pack/d#1", "main/7/wal/3/"];
    for name in [&swept[..], &old, &recent].concat() {
        std::fs::create_dir_all(path(name.rsplit_once('/').unwrap().0)).unwrap();
        if !name.ends_with('/') {
            File::create(path(name)).unwrap();
        }
    }
    std::os::unix::fs::symlink(path("other"), path("main/7/link")).unwrap();
    swept.iter().chain(&old).for_each(|name| backdate(&path(name)));

    let append_only = RepositoryConfig { append_only: true, ..directory(dir.path()) };
    assert_eq!(open(&[append_only], 1).with_prefix("main/7").sweep().await, 0);
    assert_eq!(open(&[directory(dir.path())], 1).with_prefix("main/7").sweep().await, swept.len());
    assert!(swept.iter().all(|name| !path(name).exists()));
    assert!(old.iter().chain(&recent).all(|name| path(name).exists()));
}
