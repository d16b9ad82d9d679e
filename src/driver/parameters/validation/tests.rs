use super::*;

fn settings_with(value: &str) -> ServerSettings {
    let parameters = BTreeMap::from([("shared_buffers".to_owned(), value.to_owned())]);
    ServerSettings { parameters, ..Default::default() }
}

fn good(revision: u64, settings: &ServerSettings) -> Option<KnownGoodSettings> {
    Some(KnownGoodSettings::new(revision, settings.clone()))
}

fn rejection(reason: &str) -> SettingsRejection {
    SettingsRejection { setting: String::new(), reason: reason.to_owned() }
}

/// Creates a validator with these known-good settings.
fn with_good(good: Option<KnownGoodSettings>) -> SettingsValidator {
    SettingsValidator {
        record: Some(SettingsRecord { good, ..SettingsRecord::default() }),
        ..SettingsValidator::default()
    }
}

/// Creates a settings validator for which PostgreSQL has started once with `first` and accepted
/// `second` in a later reload.
fn with_two_known_good(first: &ServerSettings, second: &ServerSettings) -> SettingsValidator {
    let record = SettingsRecord {
        good: good(4, second),
        started: good(3, first),
        ..SettingsRecord::default()
    };
    SettingsValidator { record: Some(record), ..SettingsValidator::default() }
}

fn fail_start(validator: &mut SettingsValidator, settings: &ServerSettings) {
    let message = "could not map anonymous shared memory; HINT: reduce shared_buffers or";
    validator.record_start(settings.clone());
    validator.record_start_failure(message.to_owned());
}

#[test]
fn reads_files_of_released_versions() {
    let file = include_str!("../../../../tests/released/settings.json");
    let record: SettingsRecord = serde_json::from_str(file).unwrap();
    assert_eq!(record.good.unwrap().settings.parameters["work_mem"], "8MB");
    assert_eq!(record.started.unwrap().revision, 1);

    let file = include_str!("../../../../tests/released/b3ad1af/settings.json");
    let record: SettingsRecord = serde_json::from_str(file).unwrap();
    assert_eq!(record.good.unwrap().settings.parameters["work_mem"], "8MB");
    assert_eq!(record.started.unwrap().revision, 6);

    let file = std::fs::read_to_string("../../tests/released/c8ca20c1/settings.json").unwrap();
    let record: SettingsRecord = serde_json::from_str(&file).unwrap();
    assert_eq!(record.good.unwrap().settings.parameters["work_mem"], "8MB");
    assert!(record.started.is_some());
}

#[test]
fn chooses_settings_to_write() {
    let (wanted, worked, on_disk) =
        (settings_with("3MB"), settings_with("1MB"), settings_with("2MB"));
    // Name, validation result, whether earlier settings worked, whether files are installed,
    // expected choice.
    type Case<'a> =
        (&'a str, Result<Option<&'a str>, &'a str>, bool, bool, Option<&'a ServerSettings>);
    let cases: [Case<'_>; 10] = [
        ("taken", Ok(None), true, true, Some(&wanted)),
        ("taken, the first", Ok(None), false, false, Some(&wanted)),
        ("refused", Ok(Some("no")), true, true, Some(&worked)),
        ("refused, and nothing worked yet", Ok(Some("no")), false, true, Some(&on_disk)),
        ("refused, and nothing is known", Ok(Some("no")), false, false, None),
        ("not found out", Err("late"), true, true, Some(&on_disk)),
        ("not found out, after a restart", Err("late"), true, false, Some(&worked)),
        ("not found out, nothing worked yet", Err("late"), false, true, Some(&on_disk)),
        ("not found out, the first", Err("late"), false, false, Some(&wanted)),
        ("taken, nothing worked yet", Ok(None), false, true, Some(&wanted)),
    ];
    for (name, validation, works, installed, expected) in cases {
        let mut validator = with_good(works.then(|| KnownGoodSettings::new(1, worked.clone())));
        let outcome = validation.map(|reason| {
            validator.record_validation(&wanted, reason.map(rejection), Instant::now());
        });
        let outcome = outcome.map_err(str::to_owned);
        let chosen = validator.choose(&wanted, outcome, installed.then(|| on_disk.clone()));
        assert_eq!(chosen.as_ref(), expected, "{name}");
        let open = validation.is_err() && expected != Some(&wanted);
        assert_eq!(validator.validation_error(&wanted).is_some(), open, "{name}");
    }
}

#[test]
fn known_good_settings_need_no_validation() {
    let worked = settings_with("1MB");
    let mut validator = with_good(good(1, &worked));
    let chosen = validator.choose(&worked, Err("late".to_owned()), Some(settings_with("2MB")));
    assert_eq!(chosen, Some(worked));
}

#[test]
fn falls_back_after_two_failed_starts() {
    let (fine, bad) = (settings_with("1MB"), settings_with("4TB"));
    let mut validator = SettingsValidator::default();
    fail_start(&mut validator, &bad);
    fail_start(&mut validator, &bad);
    assert_eq!(validator.rejection(&bad), None, "there are no settings to fall back to");
    validator.record = Some(SettingsRecord { good: good(3, &fine), ..SettingsRecord::default() });
    assert_eq!(validator.rejection(&bad).unwrap().setting, "shared_buffers");
    assert_eq!(validator.rejection(&fine), None);
    validator.failures.clear();
    fail_start(&mut validator, &bad);
    assert_eq!(validator.rejection(&bad), None, "a single failed start may have another cause");
}

#[test]
fn reloaded_settings_fall_back_to_last_started() {
    let (first, second) = (settings_with("1MB"), settings_with("2MB"));
    let mut validator = with_two_known_good(&first, &second);
    fail_start(&mut validator, &second);
    assert!(validator.may_cause_start_failure());
    fail_start(&mut validator, &second);
    assert!(validator.rejection(&second).is_some());
    assert_eq!(validator.fallback(&second).unwrap().revision, 3);
    // The fallback starts, so the failed settings are rejected and are no longer known-good.
    validator.record_start(first.clone());
    assert!(validator.reject_failed_settings(&first));
    assert!(validator.is_rejected(&second));
    assert_eq!(validator.good().unwrap().revision, 3);
    assert!(!validator.reject_failed_settings(&first));
}

#[test]
fn data_is_suspected_once_all_settings_have_failed() {
    let (first, second) = (settings_with("1MB"), settings_with("2MB"));
    let mut validator = with_two_known_good(&first, &second);
    for settings in [&second, &second, &first] {
        fail_start(&mut validator, settings);
    }
    assert!(validator.rejection(&second).is_some());
    assert!(!validator.may_cause_start_failure(), "this is the second failed start");
    fail_start(&mut validator, &first);
    assert_eq!(validator.rejection(&second), None, "there are no settings to fall back to");
    validator.record_start(second);
    assert!(!validator.may_cause_start_failure());
}

#[test]
fn only_rejected_settings_are_revalidated() {
    let (fine, bad, now) = (settings_with("1MB"), settings_with("4TB"), Instant::now());
    let mut validator = SettingsValidator::default();
    assert!(!validator.is_validated(&bad) && !validator.is_stale(&bad, now));
    assert_eq!(
        validator.record_validation(&bad, Some(rejection("no library")), now).as_deref(),
        Some("no library")
    );
    assert!(validator.is_validated(&bad) && !validator.is_validated(&fine));
    assert!(!validator.is_stale(&bad, now) && validator.is_stale(&bad, now + REVALIDATE_INTERVAL));
    assert_eq!(
        validator.record_validation(&bad, Some(rejection("no library")), now),
        None,
        "a repeated rejection is not reported again"
    );
    assert_eq!(validator.record_validation(&fine, None, now), None);
    assert!(validator.is_validated(&fine) && !validator.is_stale(&fine, now + REVALIDATE_INTERVAL));
}

#[test]
fn records_settings_of_successful_start() {
    let (first, second) = (settings_with("1MB"), settings_with("2MB"));
    let mut validator = with_good(None);
    let wanted = good(2, &second).unwrap();
    assert!(!validator.record_successful_start(&wanted), "the agent did not start the server");
    validator.record_start(first.clone());
    assert!(validator.record_successful_start(&good(1, &first).unwrap()));
    assert!(!validator.record_successful_start(&wanted), "a reload is not a start");
    assert_eq!(validator.record.as_ref().unwrap().started, good(1, &first));
    validator.record_start(second);
    assert!(validator.record_successful_start(&wanted));
    assert_eq!(validator.record.unwrap().started, good(2, &wanted.settings));
}

#[test]
fn only_new_file_errors_cause_rollback() {
    let (fine, new) = (settings_with("1MB"), settings_with("2MB"));
    let error = |text: &str| ConfigFileError { setting: "ssl".to_owned(), error: text.to_owned() };
    let locked = || Some(rejection("no session"));
    // Earlier errors, current errors, lockout, expected reason for the rollback.
    type Case<'a> =
        (&'a [ConfigFileError], Vec<ConfigFileError>, Option<SettingsRejection>, Option<&'a str>);
    let cases: [Case<'_>; 4] = [
        (&[], vec![], None, None),
        (&[], vec![error("no file")], None, Some("ssl: no file")),
        (&[error("no file")], vec![error("no file")], None, None),
        (&[], vec![error("no file")], locked(), Some("no session")),
    ];
    for (before, found, locked_out, expected) in cases {
        let mut validator = SettingsValidator::default();
        validator.record_existing_errors(before);
        assert_eq!(
            validator.check(&new, found.clone(), locked_out.clone()),
            None,
            "there are no settings to fall back to"
        );
        assert!(!validator.may_lock_out(&new));
        validator.record =
            Some(SettingsRecord { good: good(1, &fine), ..SettingsRecord::default() });
        assert!(
            validator.is_checked(&new) && !validator.may_lock_out(&new),
            "known-good settings cannot lock the agent out"
        );
        let verdict = validator.check(&new, found, locked_out);
        assert_eq!(verdict.as_ref().map(|v| v.reason.as_str()), expected);
        if let Some(verdict) = verdict {
            assert_eq!(validator.reject(&new, verdict).as_ref(), Some(&fine));
            assert!(
                validator.may_lock_out(&new),
                "the files may still contain the rejected settings"
            );
        }
    }
}

#[test]
fn settings_become_known_good_once_nothing_is_pending() {
    let (old, new) = (settings_with("1MB"), settings_with("2MB"));
    let mut validator = with_good(good(1, &old));
    let wanted = good(2, &new).unwrap();
    // Running settings, whether nothing is pending, expected revision, whether they are saved as
    // new.
    for (running, settled, revision, is_new) in
        [(&old, true, 1, false), (&new, false, 2, false), (&new, true, 2, true)]
    {
        let mut report = SettingsReport::default();
        let record = validator.report(&wanted, running, settled, &mut report);
        assert_eq!((report.revision, record.is_some()), (revision, is_new));
        assert_eq!(report.refused, None);
    }
    validator.reject(&new, rejection("no"));
    let mut report = SettingsReport::default();
    assert_eq!(validator.report(&wanted, &new, true, &mut report), None);
    let refused = report.refused.unwrap();
    assert_eq!((refused.revision, refused.last_good, refused.why.as_str()), (2, 1, "no"));
}
