# Runs each script in scenarios/ in an emulated Debian guest: `make test-guest`.
# The first run needs root, because it installs Debian packages and builds the image.

GUEST_IMAGE ?= ../../build/guest
GUEST_TESTS ?= $(basename $(notdir $(wildcard scenarios/*.sh)))
export GUEST_IMAGE

.PHONY: all tools $(GUEST_TESTS)
all: $(GUEST_TESTS)

$(GUEST_TESTS): %: scenarios/%.sh $(GUEST_IMAGE)/root.img
	./run.sh $<

$(GUEST_IMAGE)/root.img: build_image.sh | tools
	./build_image.sh $(@D)

export PATH := $(PATH):/usr/sbin
tools:
	@which mmdebstrap qemu-system-x86_64 qemu-img mke2fs >/dev/null || { apt-get update -q && \
	  DEBIAN_FRONTEND=noninteractive apt-get install -qy mmdebstrap qemu-system-x86 qemu-utils e2fsprogs; }
