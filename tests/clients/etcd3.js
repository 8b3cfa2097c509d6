// Uses each part of the npm package `etcd3` once. Usage: node etcd3.js HOST:PORT...
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { Etcd3 } = require("etcd3");

/** @param {Etcd3} client */
async function checkKeys(client) {
  await client.put("js/a").value("1");
  await client.put("js/b").value(JSON.stringify({ b: 2 }));
  assert.equal(await client.get("js/a").string(), "1");
  assert.equal(await client.get("js/a").number(), 1);
  assert.deepEqual(await client.get("js/b").json(), { b: 2 });
  assert.equal(await client.get("js/none"), null);
  assert.deepEqual(await client.getAll().prefix("js/").keys(), ["js/a", "js/b"]);
  assert.deepEqual(await client.getAll().prefix("js/").sort("Key", "Descend").limit(1).keys(), ["js/b"]);
}

/** @param {Etcd3} client */
async function checkTransactions(client) {
  const swap = () =>
    client
      .if("js/a", "Value", "==", "1")
      .then(client.put("js/a").value("2"), client.get("js/b"))
      .else(client.get("js/a"))
      .commit();
  assert.equal((await swap()).succeeded, true);
  assert.equal((await swap()).succeeded, false);
  await client.stm().transact(async (tx) => {
    const before = await tx.get("js/a").number();
    await tx.put("js/a").value(3 + Number(before));
  });
  assert.equal(await client.get("js/a").number(), 5);
}

/** @param {Etcd3} client */
async function checkWatches(client) {
  const watcher = await client.watch().prefix("js/watch/").withPreviousKV().create();
  const put = once(watcher, "put");
  await client.put("js/watch/x").value("seen");
  assert.equal((await put)[0].value.toString(), "seen");
  const deleted = once(watcher, "delete");
  await client.delete().key("js/watch/x");
  assert.equal((await deleted)[1].value.toString(), "seen");
  await watcher.cancel();
}

/** @param {Etcd3} client */
async function checkLeases(client) {
  const lease = client.lease(10);
  await lease.put("js/leased").value("while it lasts");
  await lease.keepaliveOnce();
  await lease.revoke();
  assert.equal(await client.get("js/leased"), null);
}

/** @param {Etcd3} client */
async function checkLocks(client) {
  let holders = 0;
  const critical = async () => {
    assert.equal(++holders, 1, "a lock has one holder");
    await client.put("js/locked").value("x");
    holders--;
  };
  await client.lock("js/lock").do(critical);
  await assert.rejects(
    client.lock("js/lock").do(() => client.lock("js/lock").acquire()),
    /lock/i,
  );
}

/** @param {Etcd3} client */
async function checkElections(client) {
  const election = client.election("js/election", 10);
  const campaign = election.campaign("me");
  await once(campaign, "elected");
  assert.equal(await election.leader(), "me");
  await campaign.resign();
}

/** @param {Etcd3} client */
async function checkCluster(client) {
  const members = await client.cluster.memberList({});
  assert.ok(members.members.length > 0);
  assert.ok((await client.maintenance.status()).version);
}

/** @param {string[]} hosts */
async function main(hosts) {
  const client = new Etcd3({ hosts });
  await checkKeys(client);
  await checkTransactions(client);
  await checkWatches(client);
  await checkLeases(client);
  await checkLocks(client);
  await checkElections(client);
  await checkCluster(client);
  await client.delete().prefix("js/");
  client.close();
}

main(process.argv.slice(2)).then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
