// Sends its arguments as a command with node-redis, and prints the error.
import { createClient } from "redis";

const client = await createClient({ url: process.env.REDIS_URL }).connect();
await client.sendCommand(process.argv.slice(2)).catch((error) => console.log("rejected:", error.message));
client.destroy();
