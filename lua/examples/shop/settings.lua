-- Settings of shop.lua.
return { url = "http://post.example/parcels" }
