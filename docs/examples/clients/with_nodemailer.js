// Sends one message with nodemailer, and tries the next node after any error. Run: node with_nodemailer.js

const nodemailer = require("nodemailer");

async function send(message) {
  const options = { port: 25, ignoreTLS: true, connectionTimeout: 10000, greetingTimeout: 10000, socketTimeout: 120000 };
  let failure;
  for (const host of ["10.0.0.1", "10.0.0.2", "10.0.0.3"]) {
    try {
      return await nodemailer.createTransport({ host, ...options }).sendMail(message);
    } catch (error) {
      failure = error;
    }
  }
  throw failure;
}

send({
  from: "shop@example.org", to: "ann@example.net", subject: "Invoice 4711", text: "Thank you.",
  headers: { "Idempotency-Key": "invoice-4711" },
});
