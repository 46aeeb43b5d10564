-- Minimal settings of bundled:notify.
return {
  url = "http://chat.example/hook",
  events = { "leader_elected" },
  forward = { { name = "orders", prefix = "orders/" } },
}
