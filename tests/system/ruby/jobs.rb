# A Sidekiq job that appends its number to the file `done`.
# As a program, this adds the jobs: one by one, or with the argument `bulk` in batches.

require "sidekiq"

class Job
  include Sidekiq::Worker

  def perform(number, seconds = 0)
    sleep seconds
    File.write("done", "#{number}\n", mode: "a")
  end
end

def with_retries
  yield
rescue Redis::BaseError => error
  warn error.message
  retry
end

if $PROGRAM_NAME == __FILE__
  numbers = ENV.fetch("JOBS").to_i.times
  if ARGV == ["bulk"]
    numbers.each_slice(1000) { |batch| with_retries { Job.perform_bulk(batch.zip) } }
  else
    numbers.each { |number| with_retries { Job.perform_async(number) } }
  end
end
