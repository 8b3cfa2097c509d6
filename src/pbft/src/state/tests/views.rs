//! The messages and the timeouts of a view change.

use super::*;
use crate::message::{Message, Stable, ViewChange};
use crate::state::views::Views;

fn view_change(replica: u64, view: u64) -> Signed<ViewChange> {
    Signers::new(4).view_change(replica, View(view), Stable::default(), Vec::new())
}

fn waiting_for(view: u64) -> Views {
    Views::recover((View::ZERO, Lsn::ZERO), View(view), Some((view_change(2, view), Lsn::ZERO)), None)
}

#[test]
fn a_peer_is_sent_the_view_changes_that_it_lacks_or_just_enough_to_join() {
    let mut views = waiting_for(2);
    for (id, view, is_kept) in [(1, 1, false), (3, 2, true), (4, 2, true), (4, 3, true)] {
        assert_eq!(views.on_view_change(view_change(id, view)).is_ok(), is_kept);
    }
    assert_eq!((views.received(&context()), views.view_changes(), views.most_kept()), (0b1110, 3, 2));
    let sent = |view, active, view_changes| -> Vec<u64> {
        let mut out = Out::default();
        views.help(&Status { view: View(view), active, view_changes, ..status(1, 0) }, &context(), &mut out);
        let is_sent =
            |id: &u64| out.messages.iter().any(|it| it.message == Message::ViewChange(view_change(*id, 2)));
        (1..=4).filter(is_sent).collect()
    };
    assert_eq!(sent(2, false, 0b0101), [2, 4]);
    assert_eq!(sent(2, false, 0b0011), [3, 4]);
    assert_eq!(sent(1, true, 0), [2, 3]);
    assert!(sent(2, true, 0).is_empty() && sent(3, false, 0).is_empty());
}

#[test]
fn the_request_timeout_shrinks_to_more_than_twice_the_recent_wait_once_that_is_known() {
    for (wait, now, is_idle, timeout) in [
        (249, 249, true, 500),
        (250, 250, true, 1000),
        (250, 1999, false, 2000),
        (250, 2000, false, 1000),
        (250, 2250, false, 500),
    ] {
        let mut ctx = context();
        let mut out = Out::default();
        let mut views = waiting_for(1);
        for view in 2..=3 {
            views.back_off();
            views.leave(view_change(2, view).body, "a test", &mut ctx, &mut out);
        }
        views.enter(Signers::new(4).new_view(View(3), Vec::new()), Lsn::ZERO, &ctx, &mut out);
        assert!(views.on_view_change(view_change(1, 3)).is_err());
        ctx.now = at(wait);
        views.note_wait(Time::ZERO, &ctx);
        views.await_progress(Sequence(1));
        ctx.now = at(now);
        views.on_applied(Sequence(1), is_idle, &ctx);
        assert_eq!(views.request_timeout(&ctx.options).as_millis(), timeout, "{wait} ms at {now} ms");
    }
}

#[test]
fn only_a_peer_that_waits_for_a_later_view_is_followed() {
    for (view, active, follows) in [(1, false, true), (1, true, false), (0, false, false)] {
        let mut ctx = context();
        let mut views = Views::recover((View::ZERO, Lsn::ZERO), View::ZERO, None, None);
        views.note_status(&Status { view: View(view), active, ..status(3, 0) }, &ctx);
        ctx.now = at(10_000);
        assert_eq!(views.follows_lone_view_change(&ctx, |_| true), follows);
    }
}
