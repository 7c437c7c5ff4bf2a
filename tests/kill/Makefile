# Kills at every instruction of the release build, and damaged segments under the sanitizers.
#   make put     every instruction of put and delete: part of `make test`
#   make quick   the other changes, the calls of caches, hash tables and queues, and a few thousand corruptions: `make kill`
#   make run-step ARGS=...   one program with any arguments, for the parts of `make crash`
# Leaves nothing in /dev/shm and no process.

BUILD ?= ../../build/kill
CORE := $(sort $(wildcard ../../csrc/*/*.c))
WARN := -std=gnu11 -Wall -Wextra -Werror
RELEASE := $(WARN) -O3 -DNDEBUG -g
DEBUG_FLAGS ?= -g
BRIEF_OPTIMIZATION ?= -O1
SANITIZE := $(WARN) $(BRIEF_OPTIMIZATION) $(DEBUG_FLAGS) -fno-omit-frame-pointer -fsanitize=address,undefined \
	-fno-sanitize-recover=all

STEP := step_main.c step_change.c step_kill.c stage.c trace.c survivor.c world.c snapshot.c
# The project's Makefile passes the library that the package was linked with.
CORE_RELEASE ?= $(patsubst ../../csrc/%.c,$(BUILD)/release/%.o,$(CORE))

CORRUPTION := corruption_main.c corruption_cases.c corruption_trial.c corruption_mutate.c corruption_map.c corruption_world.c snapshot.c guard.c
CORE_SANITIZED := $(patsubst ../../csrc/%.c,$(BUILD)/sanitized/%.o,$(CORE))
WRAP := -Wl,--wrap=mmap,--wrap=munmap,--wrap=dsm_os_random_u64

.PHONY: all put rest cache hashtable queue corruption quick run-step run-step_cache run-step_hashtable run-corruption clean
all: $(BUILD)/step $(BUILD)/step_cache $(BUILD)/step_hashtable $(BUILD)/step_queue $(BUILD)/corruption

# step <program> <arguments>: builds and runs it, or says why this machine cannot. DSM_MUST_STEP
# makes the latter a failure.
step = +@if $(BUILD)/can_step; then $(MAKE) -s $(BUILD)/$(1) && $(BUILD)/$(1) $(2); \
	else [ -z "$$DSM_MUST_STEP" ]; fi

put: $(BUILD)/can_step
	$(call step,step,--quick)

rest: $(BUILD)/can_step
	$(call step,step,--quick --rest)

cache: $(BUILD)/can_step
	$(call step,step_cache,--quick)

hashtable: $(BUILD)/can_step
	$(call step,step_hashtable)

queue: $(BUILD)/can_step
	$(call step,step_queue)

# A fixed seed, so that a failure repeats. `make crash` draws a new one.
# The single trial corrupts a region tag beside an unfinished insertion, and lists the keys.
corruption: $(BUILD)/corruption
	$(BUILD)/corruption --only 23960 --seed 2693359917
	$(BUILD)/corruption --count 5000 --seed 56919748

quick: rest cache hashtable queue corruption

run-step run-step_cache run-step_hashtable: run-%: $(BUILD)/can_step
	$(call step,$*,$(ARGS))

run-corruption: $(BUILD)/corruption
	$< $(ARGS)

$(BUILD)/can_step: can_step.c
	@mkdir -p $(@D)
	$(CC) $(WARN) $< -o $@

$(BUILD)/release/%.o: ../../csrc/%.c Makefile
	@mkdir -p $(@D)
	$(CC) $(RELEASE) -MMD -MP -c $< -o $@

$(BUILD)/step: $(STEP) $(wildcard *.h) $(CORE_RELEASE)
	@mkdir -p $(@D)
	$(CC) $(RELEASE) $(STEP) $(CORE_RELEASE) -o $@ -lpthread -lm

$(BUILD)/step_cache $(BUILD)/step_queue: $(BUILD)/%: %.c trace.c snapshot.c $(wildcard *.h) $(CORE_RELEASE)
	@mkdir -p $(@D)
	$(CC) $(RELEASE) $(filter %.c,$^) $(CORE_RELEASE) -o $@ -lpthread -lm

$(BUILD)/step_hashtable: step_hashtable.c snapshot.c ../c/hashtable_scenario.c $(CORE_RELEASE)
	@mkdir -p $(@D)
	$(CC) $(RELEASE) $^ -o $@ -lpthread -lm

$(BUILD)/sanitized/%.o: ../../csrc/%.c Makefile
	@mkdir -p $(@D)
	$(CC) $(SANITIZE) -DDSM_CRASH_POINTS -MMD -MP -c $< -o $@

$(BUILD)/corruption: $(CORRUPTION) $(wildcard *.h) $(CORE_SANITIZED)
	$(CC) $(SANITIZE) -DDSM_CRASH_POINTS $(CORRUPTION) $(CORE_SANITIZED) $(WRAP) -o $@ -lpthread -lm

-include $(wildcard $(BUILD)/*/*/*.d)

clean:
	rm -rf $(BUILD)
