//! Tests an upgrade with indexes whose meaning changes, statistics that cannot be restored, and the
//! operator's options.

use quorate_agent::driver::{Maintenance, MaintenanceInput};
use quorate_domain::state::alarm::AlarmCode;

use super::*;
use crate::driver::faults::{FrozenProcess, find_pid};

/// Version 18 gives both German words the same stem, and the English one another.
/// Reading a value of the domain reads a table.
const SCHEMA: &str = "
SET search_path = public;
CREATE TABLE words (s text, stored tsvector GENERATED ALWAYS AS (to_tsvector('german', s)) STORED);
INSERT INTO words VALUES ('haeuser'), ('haus'), ('added');
CREATE FUNCTION stems(s text) RETURNS tsvector IMMUTABLE LANGUAGE plpgsql
 AS $$ BEGIN RETURN to_tsvector('german', s); END $$;
CREATE INDEX words_german ON words USING gin (stems(s));
CREATE UNIQUE INDEX words_unique ON words (strip(to_tsvector('german', s)));
CREATE INDEX words_english ON words USING gin (to_tsvector('english', s));
CREATE INDEX words_simple ON words USING gin (to_tsvector('simple', s));
CREATE TABLE texts (s text, config oid);
CREATE INDEX texts_mixed ON texts USING gin ((to_tsvector('simple', s) || to_tsvector(config::regconfig, s)));
ALTER DATABASE shop SET quote_all_identifiers = on;
CREATE VIEW stemmed AS SELECT stems(s)::text FROM words;
CREATE MATERIALIZED VIEW saved AS TABLE stemmed;
CREATE TABLE tags (s text);
CREATE FUNCTION stem() RETURNS trigger LANGUAGE plpgsql
 AS $$ BEGIN NEW.s := stems(NEW.s); RETURN NEW; END $$;
CREATE TRIGGER stem BEFORE INSERT ON tags FOR EACH ROW EXECUTE FUNCTION stem();
CREATE FUNCTION is_known(x int) RETURNS bool LANGUAGE plpgsql
 AS $$ BEGIN RETURN 1 / (SELECT count(*) FROM public.t WHERE n = x) > 0; END $$;
CREATE DOMAIN code AS int CHECK (is_known(VALUE));
CREATE TABLE coded AS SELECT 1::code AS c FROM words;
ANALYZE coded;
CREATE EXTENSION hstore VERSION '1.5';
CREATE EXTENSION citext VERSION '1.4';
SET password_encryption = md5;
CREATE ROLE legacy LOGIN PASSWORD 'x';
ALTER DATABASE shop SET enable_seqscan = off";
const SEARCH: &str = "
SELECT (SELECT count(*) FROM public.words WHERE public.stems(s) @@ to_tsquery('german', 'haeuser'))
 + count(*) FROM public.words WHERE to_tsvector('english', s) @@ to_tsquery('english', 'added')";
const STALE_DATA: &str =
    "column public.words.stored, materialized view public.saved, trigger stem on public.tags";

async fn check_with(a: &DriverMember, scope: CheckScope, options: &UpgradeOptions) -> MemberCheck {
    MajorUpgrade::check_upgrade(&a.db, scope, &logical_spec(), None, options).await.unwrap()
}

/// Waits until the alarms for stale objects end with these lists.
async fn expect_alarms(a: &DriverMember, expected: &[&str]) {
    let (spec, sync) = (logical_spec(), Some(sync_config(4, &[])));
    let duty = MaintenanceInput { spec, sync, active: true, ..maintenance_duty(&[]) };
    eventually(&format!("the stale indexes are {expected:?}"), || async {
        let alarms = Maintenance::maintain(&a.db, &duty).await.ok()?.alarms;
        let stale = alarms
            .iter()
            .filter(|alarm| matches!(alarm.code, AlarmCode::StaleData | AlarmCode::StaleIndexes));
        let lists: Vec<_> = stale.filter_map(|alarm| alarm.text.rsplit(": ").next()).collect();
        (lists == expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_indexes_are_named_disabled_and_rebuilt_or_stay_an_alarm() {
    let Some(pair) = majors::available_upgrade_pair() else {
        skip!("needs PostgreSQL {:?}", majors::upgrade_pair());
    };
    let (from, to @ 18) = pair else { skip_version!("the test needs the stemmers of version 18") };
    let env = DriverEnv::new();
    let a = old_primary(&env, from, to, &logical_spec()).await;
    let (db, spec) = (&a.db, logical_spec());
    run(&a, "shop", &[SCHEMA]).await;
    if from == 17 {
        let index = "CREATE INDEX words_upper ON public.words (upper(s COLLATE pg_c_utf8))";
        run(&a, "shop", &[index]).await;
    }

    let options = UpgradeOptions {
        settings: [("io_method".into(), "sync".into())].into(),
        skipped_extensions: ["hstore".into()].into(),
        ..UpgradeOptions::default()
    };
    let mut typos = options.clone();
    typos.settings.insert("io_metod".into(), "sync".into());
    typos.skipped_extensions.insert("hstor".into());
    let found = check_with(&a, CheckScope { rehearses: true, ..scope(1, to) }, &typos).await;
    assert_names(&found.obstacles, &["--set io_metod", "extension \"hstor\""]);
    assert_names(
        &found.obstacles,
        &["--accept-stale-data", STALE_DATA, "index public.words_unique"],
    );
    assert_eq!(found.obstacles.len(), 3, "{found:#?}");
    let named = [
        "public.words_english, public.words_german",
        "public.texts_mixed",
        "STATISTICS DATA coded: ERROR: division by zero",
        "reconnect: \"legacy\"",
    ];
    assert_names(&found.warnings, &named);
    let is_false = |text: &String| text.contains("words_simple") || text.contains("manually");
    assert!(!found.warnings.iter().any(is_false), "{found:#?}");
    if from == 17 {
        assert_names(&found.warnings, &["unicode_dependent_rels.txt", ") public.words_upper"]);
    }
    let updates = found.plan.extension_updates.iter().map(|u| (u.name.as_str(), u.is_skipped));
    assert_eq!(updates.collect::<Vec<_>>(), [("citext", false), ("hstore", true)]);

    MajorUpgrade::recheck_losses(db, scope(1, to)).await.unwrap();
    let late = [
        "CREATE INDEX late ON public.words (length(s))",
        "CREATE DOMAIN public.late_domain AS text CHECK (VALUE <> '')",
        "CREATE TABLE public.late_table (v tsvector[])",
    ];
    run(&a, "shop", &late).await;
    let refusal = MajorUpgrade::recheck_losses(db, scope(1, to)).await.unwrap_err().to_string();
    assert_names(&[refusal], &["during the check: public.late ", "late_domain", "late_table.v"]);
    let undo =
        "DROP TABLE public.late_table; DROP DOMAIN public.late_domain; DROP INDEX public.late";
    run(&a, "shop", &[undo]).await;

    a.stop_for_switchover(&a.name).await;
    a.prove_stopped().await;
    let package = MajorUpgrade::convert_catalogs(db, 2, to, false, &spec, &options, &found.plan);
    let package = package.await.unwrap();
    MajorUpgrade::fetch_package(db, 2, to, &package, &[]).await.unwrap();
    let shares_files = MajorUpgrade::link_data(db, 2, to, &package).await.unwrap();
    let (system_id, direction) = (package.system_id, SwapDirection::Forward { shares_files });
    let swap = DataSwap { operation: 2, system_id, epoch: package.epoch(), direction };
    assert!(MajorUpgrade::swap_data(db, swap).await.unwrap());
    db.save_record(&a.record(system_id)).await.unwrap();
    promote(&a, 4, &logical_spec()).await;
    open_writes(&a, 4, &logical_spec()).await;
    assert_eq!(value(&a, SEARCH).await, "3", "a stale index must not be used");

    let remarks = MajorUpgrade::finalize_upgrade(db, &options.skipped_extensions).await.unwrap();
    assert_names(&remarks, &["REINDEX INDEX public.words_unique", STALE_DATA]);
    assert_eq!(remarks.len(), 2, "{remarks:#?}");
    assert_eq!(value(&a, "SELECT count(*) FROM pg_index WHERE NOT indisvalid").await, "0");
    assert_eq!(value(&a, SEARCH).await, "3");
    assert_eq!(value(&a, "SELECT count(*) FROM pg_stats WHERE tablename = 'coded'").await, "1");
    let outdated = "SELECT string_agg(name, ' ') FROM pg_available_extensions \
                    WHERE installed_version <> default_version";
    assert_eq!(value(&a, outdated).await, "hstore");

    expect_alarms(&a, &[STALE_DATA, "public.words_unique (may miss rows)"]).await;
    let next = check(&a, scope(3, 99), &spec).await;
    assert_names(&next.obstacles, &["not rebuilt since the last upgrade: public.words_unique"]);
    let fix = ["DELETE FROM public.words WHERE s = 'haus'", "REINDEX INDEX public.words_unique"];
    run(&a, "shop", &fix).await;
    expect_alarms(&a, &[STALE_DATA]).await;
    run(&a, "shop", &["ALTER DATABASE shop RESET quorate.stale_data"]).await;
    expect_alarms(&a, &[]).await;
    assert_eq!(value(&a, "current_setting('quorate.stale_indexes', true)").await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rehearsal_waits_for_an_index_that_its_standby_has_not_received() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let Some((_, to)) = majors::available_upgrade_pair().filter(|(from, _)| *from == a.major())
    else {
        skip_version!("the test upgrades from the version of the other tests");
    };
    let mut settings = env.settings("b");
    settings.bin_dir = Some(majors::bin_template(&[a.major(), to]).into());
    let b = DriverMember::new(settings).await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let receiver = FrozenProcess::new(find_pid(&b, "walreceiver"));
    let index = "SET synchronous_commit = local; CREATE TABLE public.words (s text); \
                 CREATE INDEX late ON public.words USING gin (to_tsvector('english', s))";
    run(&a, "postgres", &[index]).await;

    let scope = CheckScope { rehearses: true, is_primary: false, ..scope(1, to) };
    let (spec, address, options) = (spec(), a.address(), UpgradeOptions::default());
    let check = MajorUpgrade::check_upgrade(&b.db, scope, &spec, Some(&address), &options);
    let (found, ()) = tokio::join!(check, async {
        let waits = "query LIKE '%AS is' || '_behind'";
        b.wait_until(&format!("EXISTS (SELECT FROM pg_stat_activity WHERE {waits})")).await;
        drop(receiver);
    });
    let found = found.unwrap();
    assert_eq!(found.obstacles, [""; 0]);
    assert!(found.objects_digest.is_some());
    assert!(to < 18 || found.plan.stale_databases.contains_key("postgres"), "{found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_that_is_replaced_after_the_check_aborts_the_upgrade() {
    let Some((from, to)) = majors::available_upgrade_pair() else {
        skip!("needs PostgreSQL {:?}", majors::upgrade_pair());
    };
    let env = DriverEnv::new();
    let a = old_primary(&env, from, to, &logical_spec()).await;
    let function = "CREATE OR REPLACE FUNCTION public.stems(s text) RETURNS tsvector IMMUTABLE \
                    LANGUAGE sql AS $$SELECT to_tsvector('simple', s)$$";
    let index = "CREATE INDEX stemmed ON public.words USING gin (public.stems(s))";
    let view = "CREATE OR REPLACE VIEW public.v AS SELECT to_tsvector('simple', 'x')::text AS c";
    let config = "CREATE TEXT SEARCH CONFIGURATION public.own (COPY = simple)";
    run(&a, "shop", &["CREATE TABLE public.words (s text)", function, index, view, config]).await;
    let recheck = || MajorUpgrade::recheck_losses(&a.db, scope(1, to));

    check(&a, scope(1, to), &logical_spec()).await;
    let unused = function.replace("stems", "unused");
    run(&a, "shop", &[function, &unused, "CREATE TEMP VIEW t AS SELECT", "VACUUM FULL"]).await;
    recheck().await.unwrap();
    let mapping =
        "ALTER TEXT SEARCH CONFIGURATION public.own ALTER MAPPING REPLACE simple WITH english_stem";
    for (name, ddl) in [
        ("public.stemmed", &*format!("DROP INDEX public.stemmed; {index}")),
        ("function public.stems(text)", &function.replace("simple", "english")),
        ("view public.v", &view.replace("simple", "english")),
        ("text search configuration public.own", mapping),
        ("public.unique_words", "CREATE UNIQUE INDEX unique_words ON public.words (s)"),
        ("public.parted", "CREATE TABLE public.parted (s text) PARTITION BY RANGE (s)"),
        ("in database \"late\"", "CREATE DATABASE late"),
    ] {
        check(&a, scope(1, to), &logical_spec()).await;
        run(&a, "shop", &[ddl]).await;
        assert_names(&[recheck().await.unwrap_err().to_string()], &[name]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ddl_just_before_the_shutdown_fails_the_conversion() {
    let Some((from, to)) = majors::available_upgrade_pair() else {
        skip!("needs PostgreSQL {:?}", majors::upgrade_pair());
    };
    let (env, spec) = (DriverEnv::new(), logical_spec());
    let a = old_primary(&env, from, to, &spec).await;
    let cases = [
        (
            "public.late",
            "CREATE INDEX late ON public.t USING gin (to_tsvector('english', n::text))",
        ),
        (
            "pg_catalog.own",
            "CREATE FUNCTION pg_catalog.own() RETURNS int LANGUAGE sql AS 'SELECT 1'",
        ),
    ];
    for ((name, ddl), epoch) in cases.into_iter().zip(3..) {
        let checked = check(&a, scope(epoch, to), &spec).await;
        MajorUpgrade::recheck_losses(&a.db, scope(epoch, to)).await.unwrap();
        run(&a, "shop", &[ddl]).await;
        a.stop_for_switchover(&a.name).await;
        a.prove_stopped().await;
        let options = UpgradeOptions::default();
        let converted =
            MajorUpgrade::convert_catalogs(&a.db, epoch, to, false, &spec, &options, &checked.plan);
        assert_names(&[converted.await.unwrap_err().to_string()], &[name]);
        promote(&a, epoch, &spec).await;
        open_writes(&a, epoch, &spec).await;
    }
}
