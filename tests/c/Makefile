# The C tests: one small program per test_*.c. The verbs are what the root Makefile calls.
#
#   ctest   release flags, crash points compiled in      asan   AddressSanitizer and UBSan
#   tsan    ThreadSanitizer, the tests with threads      crash  the crash tests, every round
#
# CI runs every program through brief-sim and brief-linux. They sample the kills during recovery,
# and run the slowest programs without sanitizers. brief-sim uses no real clock or segment, so it
# can run beside anything.
#
# test_sim_* link the simulated kernel, all others the Linux one; every other object is the same.
# Flavours live in build directories of their own: ../../build/c/<flavour>/.

ROOT := ../..
OUT := $(ROOT)/build/c
CC ?= gcc
CROSS_CC ?= aarch64-linux-gnu-gcc
TSAN_CC ?= clang
WARNINGS := -Wall -Wextra -Werror
DEBUG_FLAGS ?= -g
BRIEF_OPTIMIZATION ?= -O1
CORE_FLAGS := -std=gnu11 $(DEBUG_FLAGS) $(WARNINGS) -DDSM_CRASH_POINTS -DDSM_DEBUG_CHECKS

FLAGS_ctest := -O2
FLAGS_arm := -O2 -g0 -fPIC -fvisibility=hidden -static
FLAGS_asan := -O1 -fsanitize=address,undefined -fno-sanitize-recover=all -fno-omit-frame-pointer
FLAGS_tsan := $(BRIEF_OPTIMIZATION) -fsanitize=thread

export ASAN_OPTIONS ?= abort_on_error=0:detect_stack_use_after_return=0
export TSAN_OPTIONS ?= halt_on_error=1:second_deadlock_stack=1:suppressions=tsan.suppressions

NOT_CORE := $(ROOT)/csrc/os/os_linux%
CORE := $(filter-out $(NOT_CORE),$(wildcard $(ROOT)/csrc/*/*.c))
LINUX := $(wildcard $(ROOT)/csrc/os/os_linux*.c)
SIM := $(wildcard os_sim*.c)
SUPPORT := $(filter-out $(wildcard test_*.c) $(SIM),$(wildcard *.c))
# ONLY chooses programs, as in `make asan ONLY=test_hash`.
TESTS := $(or $(ONLY),$(patsubst %.c,%,$(wildcard test_*.c)))
SIM_TESTS := $(filter test_sim_%,$(TESTS))
LINUX_TESTS := $(filter-out test_sim_%,$(TESTS))
SLOW_TESTS := test_membership test_run_owner $(filter test_crash_%,$(TESTS)) \
  $(addprefix test_sim_,crash array_crash array_repair create decay_crash full move_crash repair \
  replica_crash sync transaction_crash)
QUICK_TESTS := $(filter-out $(SLOW_TESTS),$(TESTS))
THREAD_TESTS := $(filter test_thread_%,$(TESTS))

.PHONY: ctest asan brief-sim brief-linux tsan brief-programs arm-sim crash clean
.DEFAULT_GOAL := ctest

# run <flavour> <tests>: runs JOBS tests at a time, and fails if any of them fails. Tests name their
# segments dsm-<uid>-ctest-*, which separates their leftovers from the segments of other programs.
define run
	@set -e; printf '%s\n' $(2) | xargs -P $(JOBS) -n 1 sh -c ' \
	  start=$$(date +%s%N); \
	  timeout $(TEST_TIMEOUT) $(EMULATOR) $(OUT)/$(1)/$$0 || \
	    { echo "$(1): $$0 FAILED with status $$? (124 is a timeout)"; exit 1; }; \
	  echo "$(1): $$0 ok, $$(( ($$(date +%s%N) - start) / 1000000 )) ms"'
	@left=$(if $(filter-out $(SIM_TESTS),$(2)),$$(ls /dev/shm | grep '^dsm-[0-9]*-ctest-' || true)); \
	if [ -n "$$left" ]; then echo "left in /dev/shm: $$left"; exit 1; fi
endef
TEST_TIMEOUT ?= 300
JOBS ?= $(shell for kind in compilers test-workers; do \
  $(or $(PYTHON),python3) $(ROOT)/scripts/machine.py $$kind; done | sort -n | head -1)

define flavour
$(OUT)/$(1)/core/replica/%.o: FLAGS_$(1) += -include crash_stores.h
$(OUT)/$(1)/core/%.o: $(ROOT)/csrc/%.c Makefile
	@mkdir -p $$(@D)
	@$(2) $(CORE_FLAGS) $$(FLAGS_$(1)) -MMD -MP -c $$< -o $$@
$(OUT)/$(1)/%.o: %.c Makefile
	@mkdir -p $$(@D)
	@$(2) $(CORE_FLAGS) $$(FLAGS_$(1)) -MMD -MP -c $$< -o $$@
$(OUT)/$(1)/libcore.a: $(patsubst $(ROOT)/csrc/%.c,$(OUT)/$(1)/core/%.o,$(CORE))
	@rm -f $$@ && ar rcs $$@ $$^
$(OUT)/$(1)/liblinux.a: $(patsubst $(ROOT)/csrc/%.c,$(OUT)/$(1)/core/%.o,$(LINUX))
	@rm -f $$@ && ar rcs $$@ $$^
$(OUT)/$(1)/libsim.a: $(patsubst %.c,$(OUT)/$(1)/%.o,$(SIM))
	@rm -f $$@ && ar rcs $$@ $$^
$(OUT)/$(1)/libsupport.a: $(patsubst %.c,$(OUT)/$(1)/%.o,$(SUPPORT))
	@rm -f $$@ && ar rcs $$@ $$^
$(addprefix $(OUT)/$(1)/,$(SIM_TESTS)): $(OUT)/$(1)/%: $(OUT)/$(1)/%.o $(OUT)/$(1)/libsupport.a \
    $(OUT)/$(1)/libcore.a $(OUT)/$(1)/libsim.a
	@$(2) $$(FLAGS_$(1)) -o $$@ $$(filter %.o,$$^) -Wl,--start-group $$(filter %.a,$$^) \
	  -Wl,--end-group -lpthread -lm
$(addprefix $(OUT)/$(1)/,$(LINUX_TESTS)): $(OUT)/$(1)/%: $(OUT)/$(1)/%.o \
    $(OUT)/$(1)/libsupport.a $(OUT)/$(1)/libcore.a $(OUT)/$(1)/liblinux.a
	@$(2) $$(FLAGS_$(1)) -o $$@ $$(filter %.o,$$^) -Wl,--start-group $$(filter %.a,$$^) \
	  -Wl,--end-group -lpthread -lm
endef
$(eval $(call flavour,ctest,$(CC)))
$(eval $(call flavour,asan,$(CC)))
$(eval $(call flavour,tsan,$(TSAN_CC)))
$(eval $(call flavour,arm,$(CROSS_CC)))
.SECONDARY:
-include $(wildcard $(OUT)/*/*.d $(OUT)/*/core/*/*.d)

ctest: $(addprefix $(OUT)/ctest/,$(TESTS))
	$(call run,ctest,$(TESTS))

asan: $(addprefix $(OUT)/asan/,$(TESTS))
	$(call run,asan,$(TESTS))

brief-sim brief-linux: export DSM_TEST_ROUNDS := brief
brief-sim: PART := $(SIM_TESTS)
brief-linux: PART := $(LINUX_TESTS)
brief-sim brief-linux: brief-programs
	$(call run,asan,$(filter $(PART),$(QUICK_TESTS)))
	$(call run,ctest,$(filter $(PART),$(SLOW_TESTS)))

tsan: $(addprefix $(OUT)/tsan/,$(THREAD_TESTS))
	$(call run,tsan,$(THREAD_TESTS))

brief-programs: $(addprefix $(OUT)/asan/,$(QUICK_TESTS)) $(addprefix $(OUT)/ctest/,$(SLOW_TESTS)) \
  $(addprefix $(OUT)/tsan/,$(THREAD_TESTS))

# ../arm/Makefile builds the programs, and names them in PART.
arm-sim: export DSM_TEST_ROUNDS := brief
arm-sim: EMULATOR := qemu-aarch64 -cpu neoverse-n1 -R 64G
arm-sim: TEST_TIMEOUT := 3600
arm-sim:
	$(call run,arm,$(PART))

CRASH_TESTS := $(filter %_crash test_crash_%,$(TESTS))
crash: export DSM_TEST_ROUNDS := all
crash: TEST_TIMEOUT := 1200
crash: $(addprefix $(OUT)/ctest/,$(CRASH_TESTS))
	$(call run,ctest,$(CRASH_TESTS))

clean:
	rm -rf $(OUT)
