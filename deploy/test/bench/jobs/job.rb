# A Sidekiq worker or producer. See ../pair_jobs.go.
require "sidekiq"

def count = File.write("count", ".", mode: "a")

Redis.silence_deprecations = true if defined?(Redis)
Sidekiq.configure_server do |config|
  config.logger.level = Logger::WARN
  config.on(:startup) { count }
end

class Job
  include Sidekiq::Worker

  def perform(_payload) = count
end

if ARGV == ["work"]
  exec "sidekiq", "--require", "./job.rb", "--concurrency", "5"
elsif !Sidekiq.server?
  Sidekiq::Client.push_bulk("class" => Job, "args" => [["v" * 200]] * Integer(ARGV[0]))
end
