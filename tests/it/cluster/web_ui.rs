//! Tests of the web UI on a real cluster: a browser starts a switchover and watches a failover
//! live.

use quorate_harness::{Browser, Cluster, HEAL_TIMEOUT, Options, until};

#[tokio::test(flavor = "multi_thread")]
async fn web_ui_starts_a_switchover_and_shows_a_failover_live() {
    let options = Options { prepared: false, ..Options::default() };
    let cluster = Cluster::start("page", &options).await;
    let key = &cluster.add_token("ann", "operator").await;
    cluster.wait_healthy().await;
    let (old, next) = (cluster.primary().await, cluster.standbys().await[0]);

    // Open the web UI of the node that will be killed.
    let mut browser = Browser::open(&format!("http://{}:8008", next.host));
    browser.wait_for_text(&format!("{} is primary, 2 of 2 standbys streaming", old.member));
    browser.wait_for_text("tolerates 1 node failure");
    browser.wait_for_color("#banner", "green");
    assert!(browser.is_above_the_fold(".brand, h1, #members th, #members td"));
    browser.wait_for_text("on primary");
    browser.click("[data-act=sign-in]");
    browser.type_text(key);
    browser.click("dialog .main");
    browser.wait_for_text("ann (operator)");
    browser.click("[data-act=switchover]");
    browser.wait_for_text("Switch over to");
    let other = format!("dialog [data-act=switchover][data-member={}]", next.member);
    if !browser.text().contains(&format!("Switch over to {}?", next.member)) {
        browser.click(&other);
        browser.wait_for_text(&format!("Switch over to {}?", next.member));
    }
    browser.click("dialog [data-go]");
    browser.wait_for_text(&format!("{} → {}", old.member, next.member));
    browser.wait_for_text("switchover by ann");
    browser.wait_for_text(&format!("{} is primary, 2 of 2 standbys streaming", next.member));

    // Record every headline and its tone from here on.
    browser.value(
        "window.said = []; new MutationObserver(() => said.push(`${banner.dataset.tone}: ${banner.textContent}`))
            .observe(document.getElementById('one'), { subtree: true, childList: true, characterData: true })",
    );
    next.kill_everything().await;
    let last = format!(
        "said.at(-1)?.includes(' is primary') && !said.at(-1).includes('{} is primary')",
        next.member
    );
    browser.until("another member is primary", HEAL_TIMEOUT, &last);
    let headlines = browser.value("said").to_string();
    assert!(headlines.contains("No primary for"), "{headlines}");
    let always_red =
        "said.filter((s) => s.includes('No primary')).every((s) => s.startsWith('bad'))";
    assert_eq!(browser.value(always_red), true, "{headlines}");
    browser.wait_for_color("#banner", "amber");
    browser.wait_for_text(&format!("{} → ", next.member));

    // The lost node is the cause, and the rest is folded.
    browser.wait_for_text(&format!("Next step: run systemctl status quorate on {}", next.name));
    assert!(!browser.text().contains("can be promoted if"));
    browser.wait_for_text("consequence");
    browser.click("#causes summary");
    browser.wait_for_text(&format!("controller {} has been unreachable", next.name));
    until("hactl doctor gives one next step", HEAL_TIMEOUT, || async {
        let text = cluster.hactl(&["doctor"]).await.stdout;
        let is_folded = text.contains("(cluster.candidates)");
        (is_folded && text.matches("next step:").count() == 1).then_some(())
    })
    .await;
    assert_eq!(browser.problems, Vec::<String>::new());
}
