from flask import Flask, request

app = Flask(__name__)


@app.post("/hook")
def hook() -> tuple[str, int]:
    key, agent = request.headers["Idempotency-Key"], request.headers["X-Agent"]
    print(f"{key} from {agent}: {request.get_data(as_text=True)}", flush=True)
    return "", 204
