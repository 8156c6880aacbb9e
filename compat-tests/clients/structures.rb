# Applications that keep hashes, sets, sorted sets and lists: structures.rb host:port host:port host:port
#
# Sidekiq with GitLab's reliable fetch, Flipper, Rails' cache; and, by redis-namespace, the keys and commands of Resque. Each works in
# rounds, in a thread of its own. Prints "ready" once all have done some, and waits for a line on standard input: by the first one the last
# node was killed a moment ago, by the second it is back. In the end everything that was acknowledged must be there. Every failure is
# printed. The applications know only the first two nodes.

require 'active_support'
require 'active_support/cache'
require 'active_support/cache/redis_cache_store'
require 'flipper'
require 'json'
require 'redis'
require 'redis-namespace'
require 'set'
require 'sidekiq'
require 'sidekiq/launcher'
require 'sidekiq-reliable-fetch'

Redis.silence_deprecations = true
FIRST, SECOND = ARGV
# How long anything may take, in seconds.
PATIENCE = 60

def client(address, database = 0)
  Redis.new(url: "redis://#{address}/#{database}")
end

def same(got, wanted)
  raise "#{got.inspect} is not #{wanted.inspect}" if got != wanted
end

def wait_until(what)
  over = Process.clock_gettime(Process::CLOCK_MONOTONIC) + PATIENCE
  until yield
    raise "waited too long until #{what}" if Process.clock_gettime(Process::CLOCK_MONOTONIC) > over

    sleep 0.01
  end
end

# Resque 2: a list for each queue and a set of their names, workers with what they do and when they were last seen, failures, counts. Two
# workers, each at another node.
class Resque
  def initialize
    @producer, *@workers = [FIRST, FIRST, SECOND].map { |address| Redis::Namespace.new(:resque, redis: client(address, 1)) }
    @done = Hash.new(0)
    @lock = Mutex.new
    @workers.each_index { |id| register(id) }
  end

  def register(id)
    @workers[id].pipelined do |piped|
      piped.sadd(:workers, ["worker-#{id}"])
      piped.set("worker:worker-#{id}:started", Time.now.to_s)
    end
  end

  def push(job)
    @producer.pipelined do |piped|
      piped.sadd(:queues, ['mail'])
      piped.rpush('queue:mail', JSON.dump(class: 'Mail', args: [job]))
    end
  end

  def work(id)
    redis = @workers[id]
    redis.hset('workers:heartbeat', "worker-#{id}", Time.at(redis.redis.time[0]).to_s)
    while (job = redis.lpop('queue:mail'))
      redis.set("worker:worker-#{id}", JSON.dump(queue: 'mail', payload: JSON.parse(job)))
      number = JSON.parse(job)['args'][0]
      @lock.synchronize { @done[number] += 1 }
      redis.rpush(:failed, JSON.dump(payload: job, error: 'odd')) if number % 10 == 9
      redis.pipelined do |piped|
        piped.unlink("worker:worker-#{id}")
        piped.incrby('stat:processed', 1)
      end
    end
  end

  def round(number)
    jobs = (0...10).map { |at| number * 10 + at }
    jobs.each { |job| push(job) }
    same(@producer.lrange('queue:mail', 0, -1).length, 10)
    @workers.each_index.map { |id| Thread.new { work(id) } }.each(&:value)
    same(jobs.map { |job| @done[job] }, [1] * 10)
    same(@producer.llen('queue:mail'), 0)
    retry_failure(number)
    withdraw(number)
    prune(number)
  end

  # A job is looked at and taken back before anybody does it.
  def withdraw(number)
    job = JSON.dump(class: 'Report', args: [number])
    2.times { @producer.rpush('queue:reports', job) }
    same(@workers[1].lindex('queue:reports', 0), job)
    same(@workers[1].lrem('queue:reports', 0, job), 2)
  end

  # A third worker has died. Both others try for the lock under which what it has left is cleared away.
  def prune(number)
    dead = "dead-#{number}"
    @producer.sadd(:workers, [dead])
    @producer.hset('workers:heartbeat', dead, 'long ago')
    @producer.incrby("stat:processed:#{dead}", 3)
    tries = @workers.map { |redis| Thread.new { redis if redis.set("pruning:#{number}", dead, ex: 60, nx: true) } }
    winners = tries.filter_map(&:value)
    same(winners.length, 1)
    same([winners[0].sismember(:workers, dead), winners[0].hget('workers:heartbeat', dead)], [true, 'long ago'])
    winners[0].pipelined do |piped|
      piped.srem(:workers, [dead])
      piped.hdel('workers:heartbeat', dead)
      piped.unlink("stat:processed:#{dead}")
    end
    same(@producer.keys('stat:*'), ['stat:processed'])
  end

  # As its page for failures does: marks the job, and takes it out by its mark.
  def retry_failure(number)
    failed = @producer.lrange(:failed, 0, -1).map { |failure| JSON.parse(JSON.parse(failure)['payload'])['args'][0] }
    same(failed, [number * 10 + 9])
    same(@producer.lset(:failed, 0, ''), 'OK')
    same(@producer.lrem(:failed, 1, ''), 1)
  end

  def check
    same(@producer.get('stat:processed').to_i, @done.length)
    same(@producer.smembers(:workers).sort, %w[worker-0 worker-1])
    same(@producer.hgetall('workers:heartbeat').keys.sort, %w[worker-0 worker-1])
    same(@producer.mapped_mget('worker:worker-0', 'worker:worker-1').values, [nil, nil])
    @producer.pipelined do |piped|
      piped.srem(:queues, ['mail'])
      piped.unlink('queue:mail')
    end
    same(@producer.smembers(:queues), [])
  end
end

# Keeps Flipper's features as the gem flipper-redis does: a set of their names, and a hash for each.
class FlipperStore
  include Flipper::Adapter

  attr_reader :name

  def initialize(redis)
    @name = :redis
    @redis = redis
  end

  def features = @redis.smembers('flipper_features').to_set

  def add(feature)
    @redis.sadd('flipper_features', [feature.key])
    true
  end

  def remove(feature)
    @redis.multi do |multi|
      multi.srem('flipper_features', [feature.key])
      multi.del(feature.key)
    end
    true
  end

  def clear(feature)
    @redis.del(feature.key)
    true
  end

  def get(feature) = values(feature, @redis.hgetall(feature.key))

  def get_multi(features)
    all = @redis.pipelined { |piped| features.each { |feature| piped.hgetall(feature.key) } }
    features.zip(all).to_h { |feature, fields| [feature.key, values(feature, fields)] }
  end

  def enable(feature, gate, thing)
    set = gate.data_type == :set
    @redis.hset(feature.key, set ? "#{gate.key}/#{thing.value}" : gate.key.to_s, set ? 1 : thing.value.to_s)
    true
  end

  def disable(feature, gate, thing)
    case gate.data_type
    when :boolean then clear(feature)
    when :set then @redis.hdel(feature.key, "#{gate.key}/#{thing.value}")
    else enable(feature, gate, thing)
    end
    true
  end

  private

  def values(feature, fields)
    feature.gates.to_h do |gate|
      members = fields.keys.filter_map { |field| field.delete_prefix("#{gate.key}/") if field.start_with?("#{gate.key}/") }
      [gate.key, gate.data_type == :set ? members.to_set : fields[gate.key.to_s]]
    end
  end
end

# Flipper's features, changed at one node and asked for at another.
class Flags
  Actor = Struct.new(:flipper_id)

  def initialize
    @admin, @site = [FIRST, SECOND].map { |address| Flipper.new(FlipperStore.new(client(address, 2))) }
  end

  def round(number)
    name = "search-#{number % 5}"
    ada, bob = %w[ada bob].map { |actor| Actor.new("#{actor}-#{number}") }
    @admin[name].enable(ada)
    same([@site[name].enabled?(ada), @site[name].enabled?(bob)], [true, false])
    @admin[name].enable_percentage_of_actors(100)
    same(@site[name].enabled?(bob), true)
    @admin[name].disable_percentage_of_actors
    @admin[name].disable(ada)
    same(@site[name].enabled?(ada), false)
    @admin[name].enable
    same(@site[name].enabled?, true)
    @admin[name].disable
    same(@site[name].state, :off)
    @admin[name].remove if number % 5 == 4
    same(@site.features.map(&:key).sort, (0..number % 5).map { |at| "search-#{at}" }) if number < 4
    same(@site.preload_all.length, @site.features.length)
  end

  def check
    same(@site.features.map(&:key).sort, @admin.features.map(&:key).sort)
  end
end

# Rails' cache.
class RailsCache
  def initialize
    @cache = ActiveSupport::Cache::RedisCacheStore.new(
      url: "redis://#{SECOND}/3", namespace: 'site',
      # By default it takes whatever fails for a miss.
      error_handler: ->(exception:, **) { raise exception }
    )
  end

  def round(number)
    key = "page-#{number}"
    same(@cache.fetch(key, expires_in: 60) { { number: number } }, { number: number })
    same(@cache.fetch(key) { raise 'it is there' }, { number: number })
    same(@cache.write(key, 'new', unless_exist: true), false)
    same(@cache.write_multi('a' => 1, 'b' => 2) && @cache.read_multi('a', 'b', 'c'), { 'a' => 1, 'b' => 2 })
    same(@cache.increment("count-#{number}", 5), 5)
    same(@cache.decrement("count-#{number}"), 4)
    same(@cache.delete_matched("count-#{number}*") && @cache.exist?("count-#{number}"), false)
    same(@cache.delete(key), 1)
  end

  def check; end
end

DONE = Hash.new(0)
DONE_LOCK = Mutex.new

# What Sidekiq runs.
class Count
  include Sidekiq::Worker

  def perform(number)
    DONE_LOCK.synchronize { DONE[number] += 1 }
  end
end

# Sidekiq with five threads, and GitLab's way to take jobs: one that is being done stays in a list until it is finished.
class Jobs
  def initialize
    Sidekiq.logger.level = Logger::FATAL
    Sidekiq.redis = { url: "redis://#{FIRST}/4", size: 20 }
    # How long a thread rests when there is nothing to do.
    Sidekiq::ReliableFetch.send(:remove_const, :RELIABLE_FETCH_IDLE_TIMEOUT)
    Sidekiq::ReliableFetch.const_set(:RELIABLE_FETCH_IDLE_TIMEOUT, 0.02)
    Sidekiq.options.merge!(queues: ['default'], concurrency: 5)
    Sidekiq::ReliableFetch.setup_reliable_fetch!(Sidekiq)
    @launcher = Sidekiq::Launcher.new(Sidekiq.options)
    @launcher.run
  end

  def round(number)
    jobs = (0...10).map { |at| number * 10 + at }
    Sidekiq::Client.push_bulk('class' => Count, 'args' => jobs.each_slice(1).to_a)
    wait_until('all jobs are done') { jobs.all? { |job| DONE.key?(job) } }
    later = Count.perform_in(3600, -1)
    same(Sidekiq::ScheduledSet.new.find_job(later).args, [-1])
    same(Sidekiq::ScheduledSet.new.find_job(later).delete, true)
  end

  def check
    same(DONE.reject { |_, times| times == 1 }, {})
    same(Sidekiq::Queue.new.size, 0)
    working = "working:queue:default:#{Sidekiq::BaseReliableFetch.identity}"
    wait_until('no job is being done') { Sidekiq.redis { |redis| redis.llen(working) }.zero? }
    @launcher.send(:heartbeat)
    same(Sidekiq::Stats.new.processed, DONE.length)
  end
end

wrong = Queue.new
uses = [Resque, Flags, RailsCache, Jobs].map { |kind| { name: kind.name, rounds: 0, application: kind.new } }
[3, 3, 3].each_with_index do |rounds, phase|
  working = uses.map do |use|
    Thread.new do
      rounds.times do
        use[:application].round(use[:rounds])
        use[:rounds] += 1
      end
    rescue StandardError => e
      wrong << "#{use[:name]}, round #{use[:rounds]}: #{e.full_message(highlight: false)}"
    end
  end
  working.each(&:join)
  break if phase == 2 || !wrong.empty?

  puts 'ready'
  $stdout.flush
  $stdin.gets
end
uses.each do |use|
  use[:application].check
rescue StandardError => e
  wrong << "#{use[:name]}, in the end: #{e.full_message(highlight: false)}"
end
wrong = Array.new(wrong.length) { wrong.pop }
puts(wrong.empty? ? 'ok' : wrong)
$stdout.flush
exit!(wrong.empty? ? 0 : 1)
