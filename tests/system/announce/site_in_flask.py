"""A Flask app whose responses name the port of the instance."""

import time

from flask import Flask, request

app = Flask(__name__)


@app.route("/site", methods=["GET", "POST"])
def page():
    # Long enough that there are requests in flight when an instance stops.
    time.sleep(0.02)
    return request.environ["SERVER_PORT"]
