# An ordinary user submits the scripts of docs/machines.md: an array, a canceled job, a long map and
# ranks.
# cpus: 2
. ./checks.bash
start_slurm
cd "$(as_user mktemp -d)"
mkdir -p .venv/bin
ln -s /usr/bin/python3 .venv/bin/python
echo "PATH=$PWD/.venv/bin:\$PATH" >.venv/bin/activate

# Prints the only block of code on the page that contains the text.
print_example() { # TEXT
  awk -v RS='```[a-z]*\n' -v text="$1" 'NR % 2 == 0 && index($0, text) { printf "%s", $0; count++ }
    END { exit count != 1 }' /job/docs/machines.md
}
print_example "python resume_map.py" >map.sh
print_example "python sweep.py" >sweep.sh
print_example "def load_samples" >train.py

submit() { as_user sbatch --parsable --cpus-per-task=1 --mem=600M "$@"; }
is_idle() { [ -z "$(squeue --noheader)" ]; }
list_segments() { find /dev/shm -name '*dsm*'; }

cat >sweep.py <<'END'
import os, time
import dsm_native as dsm

cluster = dsm.open(os.environ["CLUSTER"], stripes=16)
(index,) = cluster.map(os.getenv, ["SLURM_ARRAY_TASK_ID"])
print("task", index, "run", cluster.default.add("runs"), flush=True)
while os.path.exists("hold"):
    time.sleep(1)
END
touch hold
job=$(submit -o array%a.log sweep.sh)
eventually grep -q task array0.log
eventually grep -q task array1.log
expect "two running tasks have their own results" $'task 0 run 1\ntask 1 run 1' cat array?.log
scancel "$job"
eventually is_idle
expect "the canceled job has removed its clusters" "" list_segments

shared=(--wrap "CLUSTER=shop python3 sweep.py")
first=$(submit -o first.log "${shared[@]}")
eventually grep -q task first.log
second=$(submit -o second.log "${shared[@]}")
eventually grep -q UsageError second.log
expect "the task of a second job with that name is refused" 1 \
  grep -c "UsageError: .*job '$second'.*job '$first'" second.log
expect "the refused task has not run" "" sed -n '/^task /p' second.log
scancel --signal=KILL --full "$first"
eventually is_idle
rm hold
submit --wait -o third.log "${shared[@]}"
expect "the next job inherits nothing from the killed ones" 1 grep -c "run 1$" third.log

# Two programs of one job share the nodes, and each task has its own program's surroundings.
cat >report.py <<'END'
import os, pathlib
import dsm_native as dsm

cluster = dsm.open("reports", stripes=16)
cluster.barrier("opened", 2, timeout=240).wait()
cluster.submit(lambda: pathlib.Path("report").write_text(os.environ["STAGE"] + "\n"))
END
as_user mkdir test production
submit --wait -o reports.log --wrap \
  'for stage in test production; do (cd $stage; STAGE=$stage python3 ../report.py) & done; wait'
expect "each program's task has its directory and variables" $'test\nproduction' \
  cat test/report production/report

# Each item is logged, and the one with the number STOP lasts until its job ends.
sed 's|time.sleep(0.05).*|import os; os.write(1, b"<%d>" % item); time.sleep(900 * (item == int(os.environ["STOP"])))|' \
  /job/examples/resume_map.py >resume_map.py
has_stored() { # COUNT
  as_user python3 -c "import dsm_native as dsm; assert len(dsm.stores.SQLite('done.db')) == $1"
}
job=$(STOP=20 submit -o map1.log map.sh)
eventually has_stored 19
scontrol update JobId="$job" TimeLimit=1
eventually is_idle
expect "the first submission reaches its limit" 1 grep -c "TIME LIMIT" map1.log
job=$(STOP=40 submit -o map2.log map.sh)
eventually has_stored 39
scancel "$job"
STOP=60 submit --wait -o map3.log map.sh
expect "the third submission finishes" 1 grep -c "^59 results" map3.log
list_repeats() { grep -oh '<[0-9]*>' map?.log | sort | uniq -d | xargs; }
expect "only the interrupted items ran twice" "<20> <40>" list_repeats
expect "the maps have left nothing" "" list_segments

run_ranks() { as_user srun --ntasks=2 python3 train.py | sort | xargs; }
expect "one of two ranks loads the data" "2 2 loading" run_ranks
