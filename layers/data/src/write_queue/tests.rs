//! Clients of a model cluster, which commits one write after another and finishes those that were abandoned.

use std::cell::Cell;
use std::net::SocketAddr;

use futures::future::join_all;
use tokio::time::sleep_until;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);
/// The model's time for a write without bytes, so its capacity is 200 a second.
const COST: Duration = Duration::from_millis(5);

struct Model {
    queue: WriteQueue,
    started: Instant,
    busy_until: Cell<Instant>,
    /// The tenant of all connections, unless each is its own.
    user: Option<Tenant>,
    /// If set, this is the tenant of the ports from 9,000 on.
    second_user: Option<Tenant>,
    cost: Duration,
}

/// One write, with times since the start of the model.
struct Attempt {
    began: Duration,
    ended: Duration,
    result: Result<(), ErrorCode>,
}

impl Model {
    fn new() -> Model {
        let started = Instant::now();
        Model {
            queue: WriteQueue::new(TIMEOUT),
            started,
            busy_until: Cell::new(started),
            user: None,
            second_user: None,
            cost: COST,
        }
    }

    /// Returns a model that commits 1,000 writes a second, and whose queue has seen its delay without load.
    async fn with_two_users() -> Model {
        let user = |name: &str| Some(Tenant::user(&name.parse().unwrap()));
        let model =
            Model { user: user("a"), second_user: user("b"), cost: COST / 5, ..Model::new() };
        for _ in 0..32 {
            model.write(0, 0, TIMEOUT).await;
        }
        model
    }

    async fn write(&self, port: u16, bytes: usize, limit: Duration) -> Attempt {
        let client = SocketAddr::from(([127, 0, 0, 1], port));
        let second_user = self.second_user.clone().filter(|_| port >= 9_000);
        let tenant =
            second_user.or_else(|| self.user.clone()).unwrap_or_else(|| Tenant::connection(client));
        let request = async {
            let write = PendingWrite { bytes, connection: Some(client), timeout: Some(limit) };
            let slot = self.queue.enter(&tenant, write).await.map_err(|failure| failure.0.code)?;

            let _stage = timeline::enter(Stage::Commit);
            let cost = self.cost + Duration::from_nanos(200 * bytes as u64);
            self.busy_until.set(self.busy_until.get().max(Instant::now()) + cost);
            sleep_until(self.busy_until.get()).await;
            slot.finish();
            Ok::<(), ErrorCode>(())
        };

        let began = self.started.elapsed();
        let result = timeline::record(Instant::now(), timeout(limit, request)).await;
        let result = result.unwrap_or(Err(ErrorCode::DeadlineExceeded));
        Attempt { began, ended: self.started.elapsed(), result }
    }

    /// Sends writes on four connections for 20 s, whether or not the earlier ones have returned.
    async fn open_loop(&self, per_second: u32, limit: Duration) -> Vec<Attempt> {
        let writes = (0..20 * per_second).map(|number| async move {
            sleep(Duration::from_secs(1) * number / per_second).await;
            self.write((number % 4) as u16, 0, limit).await
        });
        join_all(writes).await
    }

    /// Sends one write after another for 20 s, with a pause after each.
    async fn closed_loop(&self, port: u16, bytes: usize, pause: Duration) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        while self.started.elapsed() < Duration::from_secs(20) {
            attempts.push(self.write(port, bytes, TIMEOUT).await);
            sleep(pause).await;
        }
        attempts
    }

    async fn modest_client(&self) -> Vec<Attempt> {
        self.closed_loop(9_999, 0, Duration::from_millis(250)).await
    }
}

/// Returns the successes per second from the 10th second to the 20th.
fn goodput(attempts: &[Attempt]) -> usize {
    let is_counted = |it: &&Attempt| it.result.is_ok() && (10..20).contains(&it.ended.as_secs());
    attempts.iter().filter(is_counted).count() / 10
}

fn failures(attempts: &[Attempt]) -> usize {
    attempts.iter().filter(|it| it.result.is_err()).count()
}

fn slowest(attempts: &[Attempt]) -> Duration {
    attempts.iter().map(|it| it.ended - it.began).max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn three_times_the_capacity_keeps_the_goodput_and_lets_a_modest_client_through() {
    for limit in [TIMEOUT, Duration::from_millis(1_500)] {
        let model = Model::new();
        let (flood, modest) = tokio::join!(model.open_loop(600, limit), model.modest_client());

        assert!(goodput(&flood) >= 160, "{} a second with {limit:?}", goodput(&flood));
        assert_eq!(failures(&modest), 0);
        assert!(slowest(&modest) < Duration::from_secs(2), "{:?}", slowest(&modest));

        let failed = || flood.iter().filter(|it| it.result.is_err() && it.began.as_secs() >= 10);
        let is_immediate = |it: &&Attempt| it.ended == it.began;
        let (immediate, all) = (failed().filter(is_immediate).count(), failed().count());
        assert!(immediate * 10 >= all * 9, "{immediate} of {all} were refused at once");
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenant_below_its_share_is_not_refused_although_its_writes_overlap() {
    let model = Model::new();
    let light = (0..100).map(async |number: u32| {
        // Five writes at a time, and half of the 40 a second that are its share. The first come once the window has settled.
        sleep(Duration::from_secs(12) + Duration::from_millis(250) * (number / 5)).await;
        model.write(9_999, 0, TIMEOUT).await
    });
    let (flood, light) = tokio::join!(model.open_loop(600, TIMEOUT), join_all(light));

    assert!(failures(&flood) > 1_000);
    assert_eq!(failures(&light), 0);
    assert!(slowest(&light) < LONGEST_WAIT, "{:?}", slowest(&light));
}

#[tokio::test(start_paused = true)]
async fn a_modest_connection_passes_a_flood_of_its_own_user() {
    let model = Model { user: Some(Tenant::NONE), ..Model::new() };
    let (flood, modest) = tokio::join!(model.open_loop(600, TIMEOUT), model.modest_client());

    assert!(failures(&flood) > 1_000);
    assert_eq!(failures(&modest), 0);
    assert!(slowest(&modest) < Duration::from_secs(2), "{:?}", slowest(&modest));
}

#[tokio::test(start_paused = true)]
async fn a_light_user_commits_quickly_beside_a_flood_that_keeps_its_goodput() {
    let model = Model::with_two_users().await;
    let flood = (0..500).map(|port| model.closed_loop(port, 0, Duration::ZERO));
    let (flood, mut light) = tokio::join!(join_all(flood), model.modest_client());
    let flood: Vec<Attempt> = flood.into_iter().flatten().collect();

    assert_eq!(failures(&flood) + failures(&light), 0);
    assert!(goodput(&flood) >= 950, "{} a second", goodput(&flood));

    light.retain(|attempt| attempt.began >= Duration::from_secs(5));
    assert!(slowest(&light) <= Duration::from_millis(200), "{:?}", slowest(&light));
}

#[tokio::test(start_paused = true)]
async fn a_single_user_and_equal_users_keep_the_whole_window() {
    for first_port in [0, 8_750] {
        let model = Model::with_two_users().await;
        let ports = first_port..first_port + 500;
        let clients = ports.map(|port| model.closed_loop(port, 0, Duration::ZERO));

        // The clients are still at work when the window is examined.
        let mut clients = Box::pin(join_all(clients));
        assert!(timeout(Duration::from_secs(5), &mut clients).await.is_err());
        let writes = model.queue.scheduler().window.work_in_flight() / BASE_WORK;
        assert!(writes >= 300, "{writes} writes are in flight from port {first_port} on");
    }
}

#[test]
fn tenants_get_equal_work_whatever_their_writes_and_connections() {
    let id = |port: u16| Tenant::connection(SocketAddr::from(([127, 0, 0, 1], port))).id();
    let mut writes = Lane::new(Instant::now()).writes;
    for number in 0..250_u16 {
        // The first tenant opens a connection for each write.
        let (tenant, connection, work) =
            if number < 200 { (id(1), id(number), 4_000) } else { (id(2), id(200), 2_000) };
        let ticket = Ticket { number: u64::from(number), tenant, connection, work };
        writes.push(ticket, oneshot::channel().0);
    }

    assert_eq!(writes.last().map(|ticket| ticket.number), Some(199));
    let served: Vec<u64> = (0..30).filter_map(|_| Some(writes.pop()?.0.work)).collect();
    assert_eq!(served.iter().filter(|work| **work == 2_000).count(), 20);
}

#[tokio::test(start_paused = true)]
async fn clients_that_wait_for_their_responses_are_not_refused() {
    let model = Model::new();
    let clients = (0..512).map(|port| model.closed_loop(port, 0, Duration::ZERO));
    let attempts: Vec<_> = join_all(clients).await.into_iter().flatten().collect();

    assert_eq!(failures(&attempts), 0);
    assert!(goodput(&attempts) >= 190, "{} a second", goodput(&attempts));
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_a_stall_is_not_refused() {
    let model = Model::new();
    let stall = async {
        sleep(Duration::from_secs(5)).await;
        model.busy_until.set(Instant::now() + Duration::from_secs(3));
    };
    let (attempts, ()) = tokio::join!(model.open_loop(100, TIMEOUT), stall);

    assert_eq!(failures(&attempts), 0);
    assert!(slowest(&attempts) >= Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn large_writes_do_not_hold_up_small_ones() {
    let model = Model::new();
    let greedy = (0..32).map(|port| model.closed_loop(port, 1 << 20, Duration::from_millis(50)));
    let (greedy, modest) = tokio::join!(join_all(greedy), model.modest_client());

    assert_eq!(failures(&modest), 0);
    assert!(slowest(&modest) < Duration::from_millis(1_500), "{:?}", slowest(&modest));
    assert!(greedy.iter().flatten().filter(|it| it.result.is_ok()).count() >= 20);

    let scheduler = model.queue.scheduler();
    assert!(scheduler.lanes.iter().all(|lane| lane.is_empty() && lane.writes.work() == 0));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_waits_through_an_outage_is_not_ready_and_one_that_leaves_frees_its_place() {
    let queue = WriteQueue::new(TIMEOUT);
    let tenant = Tenant::NONE;
    let large = PendingWrite { bytes: 4 << 20, connection: None, timeout: None };
    let first = queue.enter(&tenant, large).await.unwrap();

    let code = queue.enter(&tenant, large).await.err().map(|failure| failure.0.code);
    assert_eq!(code, Some(ErrorCode::NotReady));

    // This one is admitted, but leaves before it learns of that.
    let mut second = Box::pin(queue.enter(&tenant, large));
    assert!(timeout(COST, &mut second).await.is_err());
    drop(first);
    drop(second);
    assert!(timeout(COST, queue.enter(&tenant, large)).await.unwrap().is_ok());
}
