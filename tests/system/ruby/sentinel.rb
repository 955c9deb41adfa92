# A Sidekiq job, through Sentinel, that prints its time. As a program, this adds jobs forever.

require "sidekiq"

sentinels = ENV.fetch("SENTINELS").split.map do |address|
  host, port = address.split(":")
  { host: host, port: port.to_i }
end
options = { url: "redis://mymaster", sentinels: sentinels, role: :master }
Sidekiq.configure_client { |config| config.redis = options }
Sidekiq.configure_server { |config| config.redis = options }

class Job
  include Sidekiq::Worker

  def perform = $stdout.syswrite("#{Time.now.to_f}\n")
end

if $PROGRAM_NAME == __FILE__
  loop do
    Job.perform_async
  rescue StandardError => error
    warn error
  ensure
    sleep 0.02
  end
end
