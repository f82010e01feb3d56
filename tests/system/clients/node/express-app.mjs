// An application with logins, which prints its port.
import express from "express";
import session from "express-session";
import {SessionStore} from "norikv-client/express-session";

import {connect} from "./connect.mjs";

const server = express()
  .use(session({
    store: new SessionStore(connect()), secret: "test", resave: false, saveUninitialized: false,
    cookie: {maxAge: 600_000},
  }))
  .get("/login/:user", ({session, params}, response) => {
    Object.assign(session, {user: params.user, visits: 0});
    response.send("welcome");
  })
  .get("/visit", ({session}, response) => response.send(`${session.user} ${++session.visits}`))
  .get("/show", ({session}, response) => response.send(`${session.user} ${session.visits}`))
  .listen(0, "127.0.0.1", () => console.log(server.address().port));
