# A Sidekiq worker or producer.
require "sidekiq"
require "sidekiq/api"

def payload_of(id, kind)
  id + "abcdefghij" * 500_000 if kind.start_with?("large-")
end

Redis.silence_deprecations = true if defined?(Redis)
Sidekiq.configure_server do |config|
  config.logger.level = Logger::ERROR

  settings = config.respond_to?(:options) ? config.options : config
  settings[:poll_interval_average] = 1 # only shortens the test

  config.death_handlers << lambda do |job, _error|
    id, kind, payload = Sidekiq::DeadSet.new.find_job(job["jid"]).args
    File.write("completed", "#{id}\n", mode: "a") if kind == "large-dead" && payload == payload_of(id, kind)
  end
end

class Job
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(id, kind, payload)
    raise "wrong payload" if payload != payload_of(id, kind)
    raise "every attempt" if kind == "large-dead"

    if kind.end_with?("retried") && !File.exist?("failed-#{id}")
      File.write("failed-#{id}", "")
      raise "first attempt"
    end
    File.write("completed", "#{id}\n", mode: "a")
  end
end

if ARGV == ["produce"]
  $stdout.sync = true
  $stdin.each_line do |line|
    id, kind = line.split
    args = [id, kind, payload_of(id, kind)]
    job = kind == "large-dead" ? Job.set(retry: 1) : Job
    kind.start_with?("delayed", "large-") ? job.perform_in(1, *args) : job.perform_async(*args)
    puts "ok"
  rescue => error
    puts error.class.name.end_with?("TimeoutError") ? "timeout" : error.message.inspect
  end
elsif ARGV == ["work"]
  exec "sidekiq", "--require", "./app.rb"
end
