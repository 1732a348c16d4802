import express from "express";

const app = express();

// GUIDE

app.post("/login", (req, res) => {
  req.session.user = req.query.user;
  req.session.visits = 0;
  res.send("ok");
});
app.post("/visit", (req, res) => res.send(req.session.user ? `${req.session.user} ${++req.session.visits}` : "anonymous"));
app.post("/logout", (req, res, next) => req.session.destroy((error) => (error ? next(error) : res.send("ok"))));
app.post("/api/hits", (req, res) => res.send(String(req.rateLimit.used)));

app.listen(process.env.PORT, "127.0.0.1");
