# frozen_string_literal: true

# Sidekiq for compat-tests/queues. `sidekiq -r ./sidekiq_jobs.rb` runs the jobs that this program (FIRST END STEP RATE) adds.
# operations/journals.py describes the journal.

require 'sidekiq'

DELAY_S = 2
PRODUCER_THREADS = 5
JOURNAL = File.open(ENV.fetch('QUEUE_JOURNAL'), 'a').tap { |file| file.sync = true }

def record(event, job = -1)
  JOURNAL.write("#{Time.now.to_f} #{event} #{job}\n")
end

# Records each failed request that carries or fetches a job. The client library hides some of them by sending the request again.
module RecordFailures
  def process(commands)
    @job = commands.join[/"args":\[(\d+)\]/, 1] || (-1 if %w[brpop evalsha].include?(commands[0][0].to_s))
    super
  end

  def read
    reply = super
    return reply unless @job && reply.is_a?(Redis::CommandError) && !reply.message.start_with?('NOSCRIPT')

    case reply.message
    when /NOQUORUM/ then record('noquorum', @job)
    when /UNAVAILABLE|NOREPLICAS|BUSY|LOADING|READONLY|UNBLOCKED/ then record('refused', @job)
    else record('error', @job)
    end
    # One failure is enough for a pipeline.
    @job = nil
    reply
  rescue Redis::BaseConnectionError
    record('broken', @job) if @job
    raise
  end
end
Redis::Client.prepend(RecordFailures)

Redis.silence_deprecations = true
Sidekiq.redis =
  if ENV['QUEUE_SENTINELS']
    sentinels = ENV['QUEUE_SENTINELS'].split(',').map { |address| %i[host port].zip(address.split(':')).to_h }
    { url: 'redis://main', sentinels: sentinels }
  else
    { url: "redis://#{ENV.fetch('QUEUE_SERVER')}" }
  end
# By default, Sidekiq first looks for due jobs after 10 to 15 seconds, which is too late for the short form.
Sidekiq.options[:poll_interval_average] = 0.5 unless ENV['QUEUE_FAULTS']
Sidekiq.configure_server { |config| config.on(:startup) { record('ready') } }

# The job.
class Double
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(job)
    # Sidekiq does not tell a job which attempt this is.
    marker = File.join(File.dirname(JOURNAL.path), "attempted-#{job}")
    if job % 20 == 2 && !File.exist?(marker)
      File.write(marker, '')
      record('failed', job)
      raise 'the first attempt fails on purpose'
    end
    record('ran', job)
    # The fetch has already removed the job from the server.
    record('finished', job)
  end
end

def add(job)
  record('adding', job)
  begin
    job % 20 == 1 ? Double.perform_in(DELAY_S, job) : Double.perform_async(job)
  rescue Redis::BaseError, ConnectionPool::TimeoutError => e
    warn "#{Time.now} #{e.message}"
    sleep 0.2
    retry
  end
  record('added', job)
end

def produce(first, last, step, rate)
  jobs = Queue.new((first...last).step(step).to_a).close
  start = Time.now
  threads = Array.new(PRODUCER_THREADS) do
    Thread.new do
      while (job = jobs.pop)
        sleep [start + (job.to_f / rate) - Time.now, 0].max
        add(job)
      end
    end
  end
  threads.each(&:join)
end

produce(*ARGV.map(&:to_i)) if $PROGRAM_NAME == __FILE__
