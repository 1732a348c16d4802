# Rails' cache store and Rack::Attack.

require "logger"
require "active_support/all"
require "rack/attack"

config = ActiveSupport::OrderedOptions.new
# GUIDE
cache = ActiveSupport::Cache.lookup_store(*config.cache_store)

case ARGV[0]
when "page"
  print %w[a b c].map { |key| cache.fetch(key) { key + ARGV[1] } }.join(" ")
when "fill"
  # That is four times the cache's size, so some writes may time out on a busy host.
  40.times { cache.write(SecureRandom.hex, Random.bytes(100_000)) }
when "hit"
  # Periods are aligned to the Unix epoch, so a short one could end during the test.
  print Rack::Attack.cache.count("client", 100.years)
end
