// The rates of requests.
