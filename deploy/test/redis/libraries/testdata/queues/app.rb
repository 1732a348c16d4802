# A Sidekiq worker or producer.
require "sidekiq"

Redis.silence_deprecations = true if defined?(Redis)
Sidekiq.configure_server do |config|
  config.logger.level = Logger::ERROR

  settings = config.respond_to?(:options) ? config.options : config
  settings[:poll_interval_average] = 1 # only shortens the test
end

class Job
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(id, kind)
    if kind == "retried" && !File.exist?("failed-#{id}")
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
    kind == "delayed" ? Job.perform_in(1, id, kind) : Job.perform_async(id, kind)
    puts "ok"
  rescue => error
    puts error.class.name.end_with?("TimeoutError") ? "timeout" : error.message.inspect
  end
elsif ARGV == ["work"]
  exec "sidekiq", "--require", "./app.rb"
end
