import logging
import os

import flask_session
import redis
from flask import Flask, request, session

app = Flask(__name__)

# GUIDE


@app.post("/login")
def login():
    session.update(user=request.args["user"], visits=0)
    return "ok"


@app.post("/visit")
def visit():
    if "user" not in session:
        return "anonymous"
    session["visits"] += 1
    return f"{session['user']} {session['visits']}"


@app.post("/logout")
def logout():
    session.clear()
    return "ok"


logging.getLogger("werkzeug").setLevel(logging.WARNING)
app.run("127.0.0.1", int(os.environ["PORT"]))
