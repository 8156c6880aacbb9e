# frozen_string_literal: true

# refusal.rb URL COUNTER REFUSED: Sidekiq repeats its block after NOREPLICAS, but must not when only one key is refused.

require 'sidekiq'

url, counter, refused = ARGV
Sidekiq.redis = { url: url, timeout: 10 }
begin
  Sidekiq.redis do |connection|
    connection.incr(counter)
    connection.set(refused, 'job')
  end
  abort 'the key without a majority was written'
rescue Redis::CommandError => e
  abort "unexpected error: #{e.message}" unless e.message.start_with?('UNAVAILABLE ')
end
count = Sidekiq.redis { |connection| connection.get(counter) }
abort "the block ran #{count} times" unless count == '1'
