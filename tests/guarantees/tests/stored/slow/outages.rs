//! Database crashes and network failures neither lose nor reorder messages.

use inbox_guarantees::outage::{Host, Hosted};
use inbox_guarantees::proxy::Proxied as _;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{BuilderExt as _, TestDatabase, on_each_server};
use inbox_runtime::InboxBuilder;
use sqlx::Pool;
use tokio::task::block_in_place;

use crate::fleet::{Fleet, ORDERED, SECOND, ids};

async fn on_its_own_server<Db: Hosted>() -> (OwnServer, Fleet<Db>) {
    let (Host::Server(server), sandbox) = Db::alone(3).await else {
        panic!("it has no server");
    };
    (server, Fleet::on(sandbox))
}

/// At the crash, some messages are done, one is running and some were just acked. More arrive during the outage.
async fn survives_a_crash<Db: TestDatabase>(
    server: &OwnServer,
    fleet: &Fleet<Db>,
    inbox: InboxBuilder<Db>,
) {
    let ids = ids(10, 12);
    let hold = fleet.clerk.hold(|run| run.id == "c0-3");
    let running = inbox.lease(2 * SECOND).start().await;
    fleet.deliver(&ids[..50]).await;
    hold.until_it_has(1).await;
    fleet.deliver(&ids[50..100]).await;
    block_in_place(|| server.crash());
    drop(hold);
    fleet.publish(&ids[100..]);
    block_in_place(|| server.again());
    fleet.expect_in_order(&ids).await;
    fleet.sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(fleet.rows("status <> 'done'").await, 0);
}

on_each_server!(
    #[tokio::test(flavor = "multi_thread")]
    async fn processing_continues_in_order_after_a_database_crash() {
        let (server, fleet) = on_its_own_server::<Db>().await;
        survives_a_crash(&server, &fleet, fleet.inbox(ORDERED)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn processing_continues_in_order_while_connections_are_cut() {
        let fleet = Fleet::<Db>::new().await;
        let ids = ids(6, 20);
        let (proxy, address) = Db::proxy_to(&fleet.sandbox).await;
        let inbox = fleet.receiving(fleet.builder_on(Pool::connect_lazy_with(address), ORDERED));
        let running = inbox.lease(2 * SECOND).start().await;
        for some in ids.chunks(15) {
            fleet.deliver(&some[..5]).await;
            fleet.publish(&some[5..]);
            tokio::time::sleep(SECOND / 1000 * fastrand::u32(..10)).await;
            proxy.cut();
        }
        fleet.expect_in_order(&ids).await;
        fleet.sandbox.until_acked().await;
        running.stop().await;
    }
);
