import express from "express";

const app = express();
app.use(express.text({ type: "*/*", limit: "1mb" }));
app.post("/hook", (request, response) => {
  const [key, agent] = [request.get("Idempotency-Key"), request.get("X-Agent")];
  console.log(`${key} from ${agent}: ${request.body}`);
  response.sendStatus(204);
});
app.listen(process.env.PORT ?? 9000, "127.0.0.1");
