use super::*;

fn part(value: &str) -> ServerSettings {
    let parameters = BTreeMap::from([("shared_buffers".to_owned(), value.to_owned())]);
    ServerSettings { parameters, ..Default::default() }
}

fn good(revision: u64, settings: &ServerSettings) -> Option<Good> {
    Some(Good::new(revision, settings.clone()))
}

fn refusal(why: &str) -> Verdict {
    Verdict { setting: String::new(), why: why.to_owned() }
}

/// Creates a validator with these known-good settings.
fn with_good(good: Option<Good>) -> SettingsTrial {
    SettingsTrial { kept: Some(Kept { good, ..Kept::default() }), ..SettingsTrial::default() }
}

/// Creates a validator in which `first` has started once and `second` was accepted by a later
/// reload.
fn two_kept(first: &ServerSettings, second: &ServerSettings) -> SettingsTrial {
    let kept = Kept { good: good(4, second), started: good(3, first), ..Kept::default() };
    SettingsTrial { kept: Some(kept), ..SettingsTrial::default() }
}

fn died(trial: &mut SettingsTrial, settings: &ServerSettings) {
    let words = "could not map anonymous shared memory; HINT: reduce shared_buffers or";
    trial.begin(settings.clone());
    trial.count_death(words.to_owned());
}

#[test]
fn the_file_of_the_released_version_is_read() {
    let file = include_str!("../../../tests/released/settings.json");
    let kept: Kept = serde_json::from_str(file).unwrap();
    assert_eq!(kept.good.unwrap().settings.parameters["work_mem"], "8MB");
    assert_eq!(kept.started.unwrap().revision, 1);

    let file = include_str!("../../../tests/released/b3ad1af/settings.json");
    let kept: Kept = serde_json::from_str(file).unwrap();
    assert_eq!(kept.good.unwrap().settings.parameters["work_mem"], "8MB");
    assert_eq!(kept.started.unwrap().revision, 6);
}

#[test]
fn the_part_for_the_files_is_chosen() {
    let (wanted, worked, lies) = (part("3MB"), part("1MB"), part("2MB"));
    // Name, validation result, whether earlier settings worked, whether files are installed,
    // expected choice.
    type Case<'a> =
        (&'a str, Result<Option<&'a str>, &'a str>, bool, bool, Option<&'a ServerSettings>);
    let cases: [Case<'_>; 10] = [
        ("taken", Ok(None), true, true, Some(&wanted)),
        ("taken, the first", Ok(None), false, false, Some(&wanted)),
        ("refused", Ok(Some("no")), true, true, Some(&worked)),
        ("refused, and nothing worked yet", Ok(Some("no")), false, true, Some(&lies)),
        ("refused, and nothing is known", Ok(Some("no")), false, false, None),
        ("not found out", Err("late"), true, true, Some(&lies)),
        ("not found out, after a restart", Err("late"), true, false, Some(&worked)),
        ("not found out, nothing worked yet", Err("late"), false, true, Some(&lies)),
        ("not found out, the first", Err("late"), false, false, Some(&wanted)),
        ("taken, nothing worked yet", Ok(None), false, true, Some(&wanted)),
    ];
    for (name, judged, works, installed, expected) in cases {
        let mut trial = with_good(works.then(|| Good::new(1, worked.clone())));
        let outcome = judged.map(|why| {
            trial.judge(&wanted, why.map(refusal), Instant::now());
        });
        let outcome = outcome.map_err(str::to_owned);
        let chosen = trial.choose(&wanted, outcome, installed.then(|| lies.clone()));
        assert_eq!(chosen.as_ref(), expected, "{name}");
        let open = judged.is_err() && expected != Some(&wanted);
        assert_eq!(trial.unknown(&wanted).is_some(), open, "{name}");
    }
}

#[test]
fn a_part_that_ran_needs_no_judge() {
    let worked = part("1MB");
    let mut trial = with_good(good(1, &worked));
    let chosen = trial.choose(&worked, Err("late".to_owned()), Some(part("2MB")));
    assert_eq!(chosen, Some(worked));
}

#[test]
fn the_last_good_part_is_tried_after_two_deaths() {
    let (fine, bad) = (part("1MB"), part("4TB"));
    let mut trial = SettingsTrial::default();
    died(&mut trial, &bad);
    died(&mut trial, &bad);
    assert_eq!(trial.verdict(&bad), None, "there is nothing to go back to");
    trial.kept = Some(Kept { good: good(3, &fine), ..Kept::default() });
    assert_eq!(trial.verdict(&bad).unwrap().setting, "shared_buffers");
    assert_eq!(trial.verdict(&fine), None);
    trial.deaths.clear();
    died(&mut trial, &bad);
    assert_eq!(trial.verdict(&bad), None, "one death can have another reason");
}

#[test]
fn what_only_a_reload_took_gives_way_to_what_started() {
    let (first, second) = (part("1MB"), part("2MB"));
    let mut trial = two_kept(&first, &second);
    died(&mut trial, &second);
    assert!(trial.may_be_to_blame());
    died(&mut trial, &second);
    assert!(trial.verdict(&second).is_some());
    assert_eq!(trial.way_back(&second).unwrap().revision, 3);
    // The fallback starts, so the failed settings are rejected and are no longer known-good.
    trial.begin(first.clone());
    assert!(trial.settle(&first));
    assert!(trial.is_refused(&second));
    assert_eq!(trial.good().unwrap().revision, 3);
    assert!(!trial.settle(&first));
}

#[test]
fn data_is_to_blame_once_every_part_has_died() {
    let (first, second) = (part("1MB"), part("2MB"));
    let mut trial = two_kept(&first, &second);
    for settings in [&second, &second, &first] {
        died(&mut trial, settings);
    }
    assert!(trial.verdict(&second).is_some());
    assert!(!trial.may_be_to_blame(), "this is its second death");
    died(&mut trial, &first);
    assert_eq!(trial.verdict(&second), None, "there is nothing to go back to");
    trial.begin(second);
    assert!(!trial.may_be_to_blame());
}

#[test]
fn only_a_refusal_is_judged_anew() {
    let (fine, bad, now) = (part("1MB"), part("4TB"), Instant::now());
    let mut trial = SettingsTrial::default();
    assert!(!trial.is_judged(&bad) && !trial.is_stale(&bad, now));
    assert_eq!(trial.judge(&bad, Some(refusal("no library")), now).as_deref(), Some("no library"));
    assert!(trial.is_judged(&bad) && !trial.is_judged(&fine));
    assert!(!trial.is_stale(&bad, now) && trial.is_stale(&bad, now + JUDGE_AGAIN));
    assert_eq!(trial.judge(&bad, Some(refusal("no library")), now), None, "that is no news");
    assert_eq!(trial.judge(&fine, None, now), None);
    assert!(trial.is_judged(&fine) && !trial.is_stale(&fine, now + JUDGE_AGAIN));
}

#[test]
fn what_answers_is_what_started() {
    let (first, second) = (part("1MB"), part("2MB"));
    let mut trial = with_good(None);
    let wanted = good(2, &second).unwrap();
    assert!(!trial.note_answer(&wanted), "it was started by somebody else");
    trial.begin(first.clone());
    assert!(trial.note_answer(&good(1, &first).unwrap()));
    assert!(!trial.note_answer(&wanted), "a reload starts nothing");
    assert_eq!(trial.kept.as_ref().unwrap().started, good(1, &first));
    trial.begin(second);
    assert!(trial.note_answer(&wanted));
    assert_eq!(trial.kept.unwrap().started, good(2, &wanted.settings));
}

#[test]
fn what_the_server_says_of_a_part_counts_where_it_is_new() {
    let (fine, new) = (part("1MB"), part("2MB"));
    let error = |text: &str| FileError { setting: "ssl".to_owned(), error: text.to_owned() };
    let locked = || Some(refusal("no session"));
    // Earlier errors, current errors, lockout, expected reason for the rollback.
    type Case<'a> = (&'a [FileError], Vec<FileError>, Option<Verdict>, Option<&'a str>);
    let cases: [Case<'_>; 4] = [
        (&[], vec![], None, None),
        (&[], vec![error("no file")], None, Some("ssl: no file")),
        (&[error("no file")], vec![error("no file")], None, None),
        (&[], vec![error("no file")], locked(), Some("no session")),
    ];
    for (before, found, locked_out, expected) in cases {
        let mut trial = SettingsTrial::default();
        trial.note_before(before);
        assert_eq!(trial.check(&new, found.clone(), locked_out.clone()), None, "no way back");
        assert!(!trial.may_lock_out(&new));
        trial.kept = Some(Kept { good: good(1, &fine), ..Kept::default() });
        assert!(trial.is_checked(&new) && !trial.may_lock_out(&new), "it worked");
        let verdict = trial.check(&new, found, locked_out);
        assert_eq!(verdict.as_ref().map(|v| v.why.as_str()), expected);
        if let Some(verdict) = verdict {
            assert_eq!(trial.refuse(&new, verdict).as_ref(), Some(&fine));
            assert!(trial.may_lock_out(&new), "the files may have it still");
        }
    }
}

#[test]
fn a_part_is_kept_as_good_once_nothing_waits() {
    let (old, new) = (part("1MB"), part("2MB"));
    let mut trial = with_good(good(1, &old));
    let wanted = good(2, &new).unwrap();
    // Running settings, whether nothing is pending, expected revision, whether they are saved as
    // new.
    for (running, settled, revision, news) in
        [(&old, true, 1, false), (&new, false, 2, false), (&new, true, 2, true)]
    {
        let mut report = SettingsReport::default();
        let kept = trial.report(&wanted, running, settled, &mut report);
        assert_eq!((report.revision, kept.is_some()), (revision, news));
        assert_eq!(report.refused, None);
    }
    trial.refuse(&new, refusal("no"));
    let mut report = SettingsReport::default();
    assert_eq!(trial.report(&wanted, &new, true, &mut report), None);
    let refused = report.refused.unwrap();
    assert_eq!((refused.revision, refused.last_good, refused.why.as_str()), (2, 1, "no"));
}
