//! The queue, the payment provider and the store of records that all workers share.
//!
//! They are on their own Redis server, which keeps its data, as `Once` needs it. Only the connections to
//! the store of records have faults. The provider has no idempotency keys, so only `Once` prevents a
//! second charge.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, AsyncTypedCommands, Client, RedisResult, Script};
use redlock_tests::{Proxy, RedisServer};
use tokio::time::{Instant, sleep, timeout};

use crate::Charges;
use crate::report::all;

/// The time from the sending of a charge until the provider's search shows it.
pub(super) const LAG: Duration = Duration::from_secs(1);

/// A message that is not acknowledged within this time is delivered again, even while it is running.
const REDELIVERY: Duration = Duration::from_millis(500);

/// The time limit for the workers to empty the queue after the last fault.
const DRAINED: Duration = Duration::from_secs(120);

/// The file in the folder of a run that has two URLs of the server: the direct one, and that of its
/// proxy.
const URL_FILE: &str = "backend-url";

/// Delivers the oldest message that is due. Otherwise, while the key `producing` exists, it sends a new
/// invoice twice, as a producer with retries does. A message is `INVOICE:COPY`.
const FETCH: &str = "
local now, again = ARGV[1], ARGV[2]
local message = redis.call('ZRANGEBYSCORE', 'queue', '-inf', now, 'LIMIT', 0, 1)[1]
if not message then
  if redis.call('EXISTS', 'producing') == 0 then return false end
  local invoice = redis.call('INCR', 'invoices')
  redis.call('ZADD', 'queue', now, invoice .. ':2')
  message = invoice .. ':1'
end
redis.call('ZADD', 'queue', again, message)
return message";

/// Charges an invoice, and returns the number of the charge. The search shows the charge only from its
/// deadline on. A charge that arrives after its deadline is refused, as the lag of a provider promises.
const CHARGE: &str = "
local invoice, reference, deadline = ARGV[1], ARGV[2], ARGV[3]
local time = redis.call('TIME')
if time[1] * 1000 + time[2] / 1000 > tonumber(deadline) then return false end
local receipt = redis.call('INCR', 'receipts')
redis.call('HINCRBY', 'charges', invoice, 1)
redis.call('HSET', 'invoice of receipt', receipt, invoice)
redis.call('ZADD', 'search:' .. reference, deadline, receipt)
return receipt";

/// What has become of a value that a run has returned to its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Stored,
    /// The call has stopped waiting for the store, and has left the write to a background task.
    StoreWasDown,
    NotStored,
}

impl Fate {
    /// The key of the list with the invoices of these values, and its name in the report.
    fn key(self) -> &'static str {
        match self {
            Self::Stored => "returned values that were stored",
            Self::StoreWasDown => "returned values while the store was down",
            Self::NotStored => "returned values that were not stored",
        }
    }
}

/// The server, as the harness sees it.
#[derive(Debug)]
pub(crate) struct Queue {
    _server: RedisServer,
    to_store: Proxy,
    backend: Backend,
}

impl Queue {
    pub(crate) async fn start(folder: &Path) -> Self {
        let server = RedisServer::start().await;
        let to_store = Proxy::in_front_of(&server).await;
        let urls = format!("{} {}", server.url(), to_store.url());
        fs::write(folder.join(URL_FILE), urls).expect("the folder can be written");
        let backend = Backend::connect(folder).await;
        backend.connection().set("producing", 1).await.expect("the queue answers");
        Self { _server: server, to_store, backend }
    }

    /// For this time, breaks the connections to the store about once a second, drops its replies, or
    /// delays them.
    pub(crate) async fn disturb_store(&self, lasts: Duration) {
        let end = Instant::now() + lasts;
        let some_time = || Duration::from_millis(fastrand::u64(..800));
        while Instant::now() < end {
            sleep(2 * some_time()).await;
            match fastrand::u8(..3) {
                0 => self.to_store.cut().await,
                1 => self.to_store.drop_replies(),
                _ => self.to_store.delay_replies(some_time()),
            }
            sleep(some_time()).await;
            self.to_store.pass();
        }
    }

    /// Sends no more invoices, and waits until the workers have acknowledged all messages.
    pub(crate) async fn drain(&self) {
        let mut connection = self.backend.connection();
        connection.del("producing").await.expect("the queue answers");
        let is_empty = async {
            while connection.exists("queue").await.expect("the queue answers") {
                sleep(Duration::from_millis(20)).await;
            }
        };
        // `charges` reports the messages that are left.
        let _empty_or_late = timeout(DRAINED, is_empty).await;
    }

    /// Compares the provider's charges with the invoices and the acknowledged messages.
    pub(crate) async fn charges(&self) -> RedisResult<Charges> {
        let mut connection = self.backend.connection();
        let invoices = connection.get_int("invoices").await?.unwrap_or(0).unsigned_abs();
        let by_invoice = connection.hgetall("charges").await?;
        let invoice_of_receipt = connection.hgetall("invoice of receipt").await?;
        let acknowledged: HashMap<String, String> = connection.hgetall("acknowledged").await?;

        let mut charges = Charges {
            requested: invoices,
            made_twice: by_invoice.values().filter(|times| *times != "1").count(),
            never_made: invoices - by_invoice.len(),
            ..Charges::default()
        };
        let lacks_charge = |(message, receipt): &(&String, &String)| {
            invoice_of_receipt.get(*receipt).map(String::as_str) != Some(invoice_of(message))
        };
        let uncharged: Vec<_> = acknowledged.iter().filter(lacks_charge).collect();
        let left = connection.zrange("queue", 0, -1).await?;
        charges.violations.extend(all("acknowledged messages without their charge", &uncharged));
        charges.violations.extend(all("messages that were never acknowledged", &left));
        charges.tally.add("acknowledged messages", acknowledged.len());

        for fate in [Fate::Stored, Fate::StoreWasDown, Fate::NotStored] {
            let invoices = connection.lrange(fate.key(), 0, -1).await?;
            charges.tally.add(fate.key(), invoices.len());
            if fate == Fate::NotStored {
                charges.violations.extend(all(fate.key(), &invoices));
            }
        }
        Ok(charges)
    }
}

/// The server, as a worker sees it.
#[derive(Clone, Debug)]
pub(super) struct Backend {
    /// The URL without faults.
    pub(super) direct_url: String,
    pub(super) store_url: String,
    connection: MultiplexedConnection,
}

impl Backend {
    pub(super) async fn connect(folder: &Path) -> Self {
        let urls = fs::read_to_string(folder.join(URL_FILE)).expect("the URLs of the backend");
        let (url, store_url) = urls.split_once(' ').expect("two URLs");
        let client = Client::open(url).expect("a valid URL");
        // A suspended worker would take its own pause for a timeout.
        let config =
            AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let connection = client.get_multiplexed_async_connection_with_config(&config).await;
        Self {
            direct_url: url.into(),
            store_url: store_url.into(),
            connection: connection.expect("the backend accepts connections"),
        }
    }

    fn connection(&self) -> MultiplexedConnection {
        self.connection.clone()
    }

    pub(super) async fn fetch(&self) -> RedisResult<Option<String>> {
        let times = [millis_in(Duration::ZERO), millis_in(REDELIVERY)];
        Script::new(FETCH).arg(&times).invoke_async(&mut self.connection()).await
    }

    pub(super) async fn acknowledge(&self, message: &str, receipt: u64) -> RedisResult<()> {
        let mut pipeline = redis::pipe();
        pipeline.atomic().hset("acknowledged", message, receipt).zrem("queue", message);
        pipeline.exec_async(&mut self.connection()).await
    }

    /// Keeps the fate on the server, because the tally of a killed worker is lost.
    pub(super) async fn report(&self, invoice: &str, fate: Fate) -> RedisResult<()> {
        self.connection().rpush(fate.key(), invoice).await.map(drop)
    }

    /// Returns the receipt, or `None` if the charge has reached the provider after `deadline`, a Unix
    /// time in milliseconds.
    pub(super) async fn charge(
        &self,
        invoice: &str,
        reference: &str,
        deadline: u64,
    ) -> RedisResult<Option<u64>> {
        let script = Script::new(CHARGE);
        let mut call = script.arg(invoice);
        call.arg(reference).arg(deadline).invoke_async(&mut self.connection()).await
    }

    /// Returns the receipt of a charge with this reference, if the search shows one yet.
    pub(super) async fn search(&self, reference: &str) -> RedisResult<Option<u64>> {
        let mut search = redis::cmd("ZRANGEBYSCORE");
        search.arg(format!("search:{reference}")).arg("-inf").arg(millis_in(Duration::ZERO));
        let receipts: Vec<u64> = search.query_async(&mut self.connection()).await?;
        Ok(receipts.first().copied())
    }
}

pub(super) fn invoice_of(message: &str) -> &str {
    message.split_once(':').expect("a message of the queue").0
}

/// Returns the Unix time in milliseconds at which `time` will have passed.
pub(super) fn millis_in(time: Duration) -> u64 {
    (SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970") + time).as_millis() as u64
}
