//! The queue, the payment provider and the store of records that all workers share.
//!
//! They are on their own Redis server, which has no faults, because `Once` needs a store that keeps
//! its records. The provider has no idempotency keys, so only `Once` prevents a second charge.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, AsyncTypedCommands, Client, RedisResult, Script};
use redlock_tests::RedisServer;
use tokio::time::{sleep, timeout};

use crate::Charges;
use crate::report::all;

/// The time from the sending of a charge until the provider's search shows it.
pub(super) const LAG: Duration = Duration::from_secs(1);

/// A message that is not acknowledged within this time is delivered again, even while it is running.
const REDELIVERY: Duration = Duration::from_millis(500);

/// The time limit for the workers to empty the queue after the last fault.
const DRAINED: Duration = Duration::from_secs(120);

/// The file in the folder of a run that has the URL of the server.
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

/// The server, as the harness sees it.
#[derive(Debug)]
pub(crate) struct Queue {
    _server: RedisServer,
    backend: Backend,
}

impl Queue {
    pub(crate) async fn start(folder: &Path) -> Self {
        let server = RedisServer::start().await;
        fs::write(folder.join(URL_FILE), server.url()).expect("the folder can be written");
        let backend = Backend::connect(folder).await;
        backend.connection().set("producing", 1).await.expect("the queue answers");
        Self { _server: server, backend }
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
        Ok(charges)
    }
}

/// The server, as a worker sees it.
#[derive(Clone, Debug)]
pub(super) struct Backend {
    pub(super) url: String,
    connection: MultiplexedConnection,
}

impl Backend {
    pub(super) async fn connect(folder: &Path) -> Self {
        let url = fs::read_to_string(folder.join(URL_FILE)).expect("the URL of the backend");
        let client = Client::open(url.as_str()).expect("a valid URL");
        // A suspended worker would take its own pause for a timeout.
        let config =
            AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let connection = client.get_multiplexed_async_connection_with_config(&config).await;
        Self { url, connection: connection.expect("the backend accepts connections") }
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

    /// Returns the receipt, or `None` if the provider has refused a late charge.
    pub(super) async fn charge(&self, invoice: &str, reference: &str) -> RedisResult<Option<u64>> {
        let script = Script::new(CHARGE);
        let mut call = script.arg(invoice);
        call.arg(reference).arg(millis_in(LAG)).invoke_async(&mut self.connection()).await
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
fn millis_in(time: Duration) -> u64 {
    (SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970") + time).as_millis() as u64
}
