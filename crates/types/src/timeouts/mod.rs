//! How long a request may take, and the five rules that extend that time.
//!
//! A timeout that a caller has stated is never extended. All other timeouts are chosen for one site
//! with fast disks. But a timeout that is too short for a slow cluster is too short for each retry,
//! too. So these rules add time where something explains the wait:
//!
//! | rule | if | then | see |
//! |---|---|---|---|
//! | 1. distance | other processes are far | a server's own requests get more | [`distance`] |
//! | 2. slow disks | a group syncs slowly | requests get six more syncs | [`slow_disks`] |
//! | 3. transfers | a slow transfer advances | a *sliding* timeout starts again | [`progress`] |
//! | 4. busy groups | the group is reachable | a *soft* deadline ends nothing | [`deadline`] |
//! | 5. renewals | a coordinator waits | its locks and moves don't time out | its `Renewer` |
//!
//! Each of the first three rules has a table of measurements for the whole process. Rules 1 and 2
//! choose a timeout when a wait begins, and rules 3 and 4 apply while it lasts. Rule 5 passes rules
//! 2 and 3 on to the leaders at which a coordinator blocks keys.
//!
//! For example, a Redis client sends `SET` while syncs take a second. The write gets the default
//! timeout plus 6 s (rule 2). It then queues behind a large value on a thin link, and its timeout
//! starts again for as long as that value advances (rule 3). If the timeout still passes, the write
//! goes on waiting for a leader that is merely busy (rule 4).
//!
//! **Unrelated slowness must not extend a timeout.** A sender can't tell what its request waits
//! for, so it allows for everything. The wait is cut short where its cause is known: at
//! [the leader](deadline::Deadline::for_leader), and if the group is
//! [unreachable](deadline::Deadline::during_outage). So a write to a shard that is down fails after
//! the normal timeout, even while a large value is on its way to another shard.
//!
//! `docs/decisions/load.md` has the alternatives.

pub mod deadline;
pub mod distance;
pub mod progress;
pub mod slow_disks;
