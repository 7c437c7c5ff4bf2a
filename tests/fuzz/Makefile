# Runs the readers of keys, records and checkpoints under Atheris (libFuzzer) with AddressSanitizer.
# Needs clang, and the package built in place. A copy of the package in build/fuzz gets instrumented
# versions of the C core and of the modules that read stored bytes. Failing inputs are saved there;
# repeat one with: make fuzz-key INPUT=path
ROOT := $(abspath ../..)
OUT := $(ROOT)/build/fuzz
PYTHON ?= $(ROOT)/.venv/bin/python
FUZZ_SECONDS ?= 60
TARGETS := key record checkpoint frozen file
MODULES := arrays/array_directory checkpoints/frames checkpoints/reload \
  frozen/frozen values/codec values/record_codec

ask = $(shell $(PYTHON) -c 'import $(1); print($(2))')
SUFFIX := $(call ask,sysconfig,sysconfig.get_config_var("EXT_SUFFIX"))
INCLUDE := $(call ask,sysconfig,sysconfig.get_path("include"))
FLAGS := -std=gnu11 -O1 -gline-tables-only -w -fPIC -fvisibility=hidden -fsanitize=address,fuzzer-no-link
CORE := $(patsubst $(ROOT)/csrc/%.c,$(OUT)/core/%.o,$(wildcard $(ROOT)/csrc/*/*.c))
HEADERS := $(wildcard $(ROOT)/csrc/*/*.h)

.PHONY: fuzz package
fuzz: $(TARGETS:%=fuzz-%)

$(OUT)/core/%.o: $(ROOT)/csrc/%.c $(HEADERS)
	@mkdir -p $(@D)
	@clang $(FLAGS) -c $< -o $@

$(OUT)/core.a: $(CORE)
	@rm -f $@ && ar qcs $@ $^

$(OUT)/modules/%$(SUFFIX): $(ROOT)/dsm_native/_native/%.c $(OUT)/core.a
	@mkdir -p $(@D)
	clang $(FLAGS) -O0 -I$(INCLUDE) -I$(ROOT)/csrc -shared $^ -o $@ -lpthread -lrt -lm

package: $(MODULES:%=$(OUT)/modules/%$(SUFFIX))
	rm -rf $(OUT)/dsm_native && cp -R $(ROOT)/dsm_native $(OUT)/
	cp -R $(OUT)/modules/. $(OUT)/dsm_native/_native/
	$(PYTHON) fuzz.py --samples $(OUT)/corpus

# With PYTHONMALLOC=malloc, the sanitizer also guards the buffers of Python objects.
fuzz-%: package
	PYTHONPATH=$(OUT) PYTHONMALLOC=malloc ASAN_OPTIONS=detect_leaks=0 \
	  LD_PRELOAD=$(call ask,atheris,atheris.path())/asan_with_fuzzer.so \
	  $(PYTHON) fuzz.py $* $(or $(INPUT),$(OUT)/corpus/$*) -max_total_time=$(FUZZ_SECONDS) \
	  -timeout=20 -rss_limit_mb=2048 -malloc_limit_mb=512 -artifact_prefix=$(OUT)/$*-
