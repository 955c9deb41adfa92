//! Steps the time of all groups forward, on an operator's request.

use sagedb_base::limits::CLOCKS_OFF_AFTER_MS;
use sagedb_base::runtime::join_all;
use sagedb_protocol::peer::TimeStep;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::GroupChange;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::retry::call::StepTime;

/// See [`CoordinatorApi::step_time`](crate::backend::CoordinatorApi::step_time).
pub(crate) async fn step(
    dispatcher: &Dispatcher,
    deadline: Deadline,
) -> Result<Vec<GroupChange>, Error> {
    let active = dispatcher.ring.active_by(deadline).await?;
    let steps = active.groups.iter().map(|group| step_group(dispatcher, group, deadline));
    join_all(steps).await.into_iter().collect()
}

async fn step_group(
    dispatcher: &Dispatcher,
    group: &GroupView,
    deadline: Deadline,
) -> Result<GroupChange, Error> {
    let waiting = match dispatcher.send(group, &StepTime, deadline).await? {
        TimeStep::Done => None,
        TimeStep::Undecided => {
            let seconds = CLOCKS_OFF_AFTER_MS / 1000;
            Some(format!("the clocks of most replicas have to agree for {seconds} s"))
        }
    };
    Ok(GroupChange { group: group.name.to_string(), waiting })
}
