-- Takes longer to start than a new cluster takes to elect a leader.
local end_s = os.clock() + 0.3
while os.clock() < end_s do
end
