/* Filling holes and levelling excess, place by place. */
#include "placement.h"

#include "../base/hash.h"

enum { NODES = DSM_PLACEMENT_NODES_MAX, COPIES = DSM_PLACEMENT_COPIES_MAX };

typedef struct plan {
  const dsm_placement *of;
  dsm_placement_list *lists;
  uint8_t *ranks; /* per stripe: place of the receiver in the stripe's order */
  uint32_t copies;
  uint32_t low[NODES], high[NODES]; /* share of a place, rounded down and up */
  uint32_t load[COPIES][NODES];
} plan;

size_t dsm_placement_bytes(uint32_t stripe_count) {
  return stripe_count;
}

/* Shares in stripes of one place: whoever would have more than every stripe over all places has
 * exactly that, and the others share the rest. */
static void share(plan *self) {
  const uint32_t *weights = self->of->weights;
  uint64_t stripes = self->of->stripe_count, total = stripes * self->copies;
  bool capped[NODES] = {false};
  for (bool again = true; again;) {
    uint64_t sum = 0, left = total;
    again = false;
    for (uint32_t node = 0; node < NODES; node++) {
      if (capped[node]) left -= stripes;
      if (!capped[node]) sum += weights[node];
    }
    for (uint32_t node = 0; node < NODES; node++) {
      if (capped[node] || weights[node] == 0) continue;
      if (left * weights[node] > stripes * sum) {
        capped[node] = again = true;
        continue;
      }
      uint64_t parts = sum * self->copies;
      self->low[node] = (uint32_t)(left * weights[node] / parts);
      self->high[node] = (uint32_t)((left * weights[node] + parts - 1) / parts);
    }
  }
  for (uint32_t node = 0; node < NODES; node++)
    if (capped[node]) {
      self->low[node] = (uint32_t)(stripes / self->copies);
      self->high[node] = (uint32_t)((stripes + self->copies - 1) / self->copies);
    }
}

static uint32_t place_of(const plan *self, uint32_t stripe, uint32_t node) {
  for (uint32_t place = 0; place < self->copies; place++)
    if (self->lists[stripe].nodes[place] == node) return place;
  return COPIES;
}

/* Takes out who is not to be used, and who is there twice; counts the rest. */
static void keep(plan *self) {
  for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++) {
    uint8_t *nodes = self->lists[stripe].nodes;
    for (uint32_t place = 0; place < COPIES; place++) {
      bool good = place < self->copies && nodes[place] < NODES && self->of->weights[nodes[place]];
      for (uint32_t before = 0; before < place && good; before++)
        good = nodes[before] != nodes[place];
      if (!good)
        nodes[place] = DSM_PLACEMENT_NOBODY;
      else
        self->load[place][nodes[place]]++;
    }
  }
}

/* Of two nodes the one with the greater number comes first in the stripe's order. */
static uint64_t preference(const plan *self, uint32_t stripe, uint32_t node) {
  uint32_t pair[2] = {stripe, node};
  return dsm_hash64(pair, sizeof pair, self->of->seed);
}

/* The first in the stripe's order that is below its share; else the one that is least above it. */
static uint32_t choose(const plan *self, uint32_t stripe, uint32_t place) {
  uint32_t first = DSM_PLACEMENT_NOBODY, least = DSM_PLACEMENT_NOBODY;
  uint64_t greatest = 0, least_load = UINT64_MAX;
  for (uint32_t node = 0; node < NODES; node++) {
    if (self->of->weights[node] == 0 || place_of(self, stripe, node) < COPIES) continue;
    if (self->load[place][node] < self->high[node]) {
      uint64_t number = preference(self, stripe, node);
      if (first != DSM_PLACEMENT_NOBODY && number <= greatest) continue;
      greatest = number;
      first = node;
      continue;
    }
    uint64_t load = ((uint64_t)self->load[place][node] << 32) / (self->high[node] + 1);
    if (load >= least_load) continue;
    least_load = load;
    least = node;
  }
  return first != DSM_PLACEMENT_NOBODY ? first : least;
}

static void fill(plan *self) {
  for (uint32_t place = 0; place < self->copies; place++)
    for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++) {
      uint8_t *nodes = self->lists[stripe].nodes;
      if (nodes[place] != DSM_PLACEMENT_NOBODY) continue;
      uint32_t node = choose(self, stripe, place);
      nodes[place] = (uint8_t)node;
      self->load[place][node]++;
    }
}

static void rank(plan *self, uint32_t node) {
  for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++) {
    uint64_t own = preference(self, stripe, node);
    uint8_t place = 0;
    for (uint32_t other = 0; other < NODES; other++)
      place += self->of->weights[other] != 0 && preference(self, stripe, other) > own;
    self->ranks[stripe] = place;
  }
}

static void give(plan *self, uint32_t stripe, uint32_t place, uint32_t node) {
  uint8_t *nodes = self->lists[stripe].nodes;
  self->load[place][nodes[place]]--;
  self->load[place][node]++;
  nodes[place] = (uint8_t)node;
}

/* Where the receiver has the stripe already, at another place, the two change places: no copy is
 * made. Only if that leaves the other place as even as it was. */
static bool swap(plan *self, uint32_t stripe, uint32_t place, uint32_t node) {
  uint32_t other = place_of(self, stripe, node), donor = self->lists[stripe].nodes[place];
  if (self->load[other][node] <= self->low[node] || self->load[other][donor] >= self->high[donor])
    return false;
  give(self, stripe, place, node);
  give(self, stripe, other, donor);
  return true;
}

/* Brings the receiver up to `wanted` of a place, from donors above their `kept`. */
static void receive(plan *self, uint32_t place, uint32_t node, uint32_t wanted,
                    const uint32_t *kept) {
  rank(self, node);
  for (uint32_t round = 0; round < 2; round++)
    for (uint32_t at = 0; at < NODES; at++)
      for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++) {
        if (self->load[place][node] >= wanted) return;
        uint32_t donor = self->lists[stripe].nodes[place];
        if (self->ranks[stripe] != at || donor == node || self->load[place][donor] <= kept[donor])
          continue;
        bool has = place_of(self, stripe, node) < COPIES;
        if (round == 0 && has) swap(self, stripe, place, node);
        if (round == 0 || has) continue;
        give(self, stripe, place, node);
      }
}

/* First who is below its share takes from who is above its own, then from who could spare one; then
 * what is still above goes to who has not yet its share rounded up. */
static void level(plan *self) {
  for (uint32_t place = 0; place < self->copies; place++) {
    for (uint32_t node = 0; node < NODES; node++) {
      if (self->load[place][node] < self->low[node])
        receive(self, place, node, self->low[node], self->high);
      if (self->load[place][node] < self->low[node])
        receive(self, place, node, self->low[node], self->low);
    }
    bool above = false;
    for (uint32_t node = 0; node < NODES; node++)
      above |= self->load[place][node] > self->high[node];
    for (uint32_t node = 0; node < NODES && above; node++)
      if (self->load[place][node] < self->high[node])
        receive(self, place, node, self->high[node], self->high);
  }
}

dsm_status dsm_placement_plan(const dsm_placement *placement, void *scratch,
                              dsm_placement_list *lists) {
  plan self = {.of = placement, .lists = lists};
  uint32_t usable = 0;
  for (uint32_t node = 0; node < NODES; node++) usable += placement->weights[node] != 0;
  if (usable == 0 || placement->copies == 0 || placement->copies > COPIES ||
      placement->stripe_count == 0)
    return DSM_USAGE;
  self.copies = placement->copies < usable ? placement->copies : usable;
  self.ranks = scratch;
  share(&self);
  keep(&self);
  fill(&self);
  level(&self);
  return DSM_OK;
}
