// Runs Azurite, the Azure Storage emulator, in memory on the given loopback port, with the container `bucket`. Prints
// the account name, its key and a SAS that may not delete, and exits when standard input closes.

const { createHmac, randomBytes } = require("node:crypto");
const { spawn } = require("node:child_process");
const { setTimeout: sleep } = require("node:timers/promises");

const [port, account, key] = [process.argv[2], "tester", randomBytes(32)];
const options = ["--blobHost", "127.0.0.1", "--blobPort", port, "--inMemoryPersistence", "--silent"];
const azurite = spawn(process.execPath, [require.resolve("azurite/dist/src/blob/main.js"), ...options], {
  env: { ...process.env, AZURITE_ACCOUNTS: `${account}:${key.toString("base64")}` },
  stdio: ["ignore", "ignore", "inherit"],
});
azurite.on("exit", () => process.exit(1));
process.on("exit", () => azurite.kill("SIGKILL"));
process.stdin.on("end", () => process.exit(0)).resume();

// "Authorize with Shared Key" in the manual of Azure Storage.
function createContainer() {
  const headers = { "x-ms-date": new Date().toUTCString(), "x-ms-version": "2023-11-03" };
  const named = Object.entries(headers).map(([name, value]) => `${name}:${value}\n`);
  const signed = `PUT${"\n".repeat(12)}${named.join("")}/${account}/${account}/bucket\nrestype:container`;
  headers.authorization = `SharedKey ${account}:${createHmac("sha256", key).update(signed).digest("base64")}`;
  return fetch(`http://127.0.0.1:${port}/${account}/bucket?restype=container`, { method: "PUT", headers });
}

// "Create a service SAS" in the same manual.
function sasWithoutDelete() {
  const [sp, sr, se, sv] = ["rcwl", "c", "2999-01-01T00:00:00Z", "2019-12-12"];
  const signed = [sp, "", se, `/blob/${account}/bucket`, "", "", "", sv, sr].join("\n") + "\n".repeat(6);
  const sig = createHmac("sha256", key).update(signed).digest("base64");
  return Object.entries({ sp, sr, se, sv, sig })
    .map(([name, value]) => `${name}=${encodeURIComponent(value)}`)
    .join("&");
}

(async () => {
  for (const end = Date.now() + 60_000; Date.now() < end; await sleep(100)) {
    const response = await createContainer().catch(() => null);
    if (response?.ok) return console.log(account, key.toString("base64"), sasWithoutDelete());
    if (response) throw new Error(await response.text());
  }
  throw new Error("Azurite did not respond within 60 s");
})();
