"""A minimal client for the JSON gateway of etcd and of bundled:etcd."""
import base64
import http.client
import json

APP = '{ script = "bundled:etcd" }'


class Gateway:
    def __init__(self, port):
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
        self.headers = {}

    def post(self, call, request, prefix="/v3/"):
        """Sends a request and returns the HTTP status and the decoded response."""
        self.connection.request("POST", prefix + call, json.dumps(request), self.headers)
        response = self.connection.getresponse()
        return response.status, json.loads(response.read())


class Watch:
    """Reads the messages of a watch stream."""

    def __init__(self, test, gateway, **request):
        connection = http.client.HTTPConnection("127.0.0.1", gateway.connection.port, timeout=20)
        test.addCleanup(connection.close)
        connection.request(
            "POST", "/v3/watch", json.dumps({"create_request": request}), gateway.headers
        )
        self.response = connection.getresponse()
        test.addCleanup(self.response.close)
        self.created = self.next()

    def next(self):
        return json.loads(self.response.readline())["result"]

    def events_until(self, revision):
        """Returns one list of events per message, up to the given revision."""
        documents = []
        while not documents or int(documents[-1][-1]["kv"]["mod_revision"]) < revision:
            documents.append(self.next()["events"])
        return documents


def text(data):
    return base64.b64encode(data).decode()
