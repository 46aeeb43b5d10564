-- bundled:service, without the handler that tells a holder whether this node has a carrier.
require("service.carrier").listen = function() end
require "service"
