// Shows times in the visitor's time zone, which the server does not know. Without scripts, they
// stay in UTC.
"use strict";

for (const time of document.querySelectorAll("time[datetime]")) {
  time.textContent = new Date(time.dateTime).toLocaleString("en-GB", { dateStyle: "long", timeStyle: "short" });
}
