/* Orders the nodes for each stripe, then fills holes and levels excess, place by place. */
#include "placement.h"

#include "hash_ring.h"

enum { NODES = DSM_PLACEMENT_NODES_MAX, COPIES = DSM_PLACEMENT_COPIES_MAX };

typedef struct plan {
  const dsm_placement_rules *of;
  dsm_placement_list *lists;
  uint8_t *orders; /* per stripe: the usable nodes, clockwise from the stripe */
  uint8_t *ranks;  /* per stripe: index of the receiver in the stripe's order */
  uint32_t copies, usable;
  uint32_t low[NODES], high[NODES]; /* share of a place, rounded down and up */
  uint32_t load[COPIES][NODES];
} plan;

/* Returns the total number of points, or 0 if there is no valid ring. */
static uint32_t list_members(const dsm_placement_rules *placement, dsm_hash_ring_member *members) {
  uint64_t total = 0;
  if (placement->virtual_nodes == 0 || placement->virtual_nodes > DSM_PLACEMENT_VIRTUAL_NODES_MAX)
    return 0;
  for (uint32_t node = 0; node < NODES; node++) {
    uint64_t points = dsm_hash_ring_points(placement->weights[node], placement->virtual_nodes);
    members[node] = (dsm_hash_ring_member){dsm_hash_ring_integer_position(node), (uint32_t)points};
    total += points;
  }
  return total <= DSM_HASH_RING_POINTS_MAX ? (uint32_t)total : 0;
}

size_t dsm_placement_bytes(const dsm_placement_rules *placement) {
  dsm_hash_ring_member members[NODES];
  size_t points = list_members(placement, members), stripes = placement->stripe_count;
  return dsm_hash_ring_bytes((uint32_t)points) + (points + stripes) * sizeof(uint32_t) +
         stripes * (NODES + 1);
}

static uint8_t *order_of(const plan *self, uint32_t stripe) {
  return self->orders + (size_t)stripe * self->usable;
}

static uint8_t index_in(const uint8_t *order, uint32_t node) {
  return (uint8_t)((const uint8_t *)memchr(order, (int)node, NODES) - order);
}

/* Walks points and stripes together, counterclockwise. Each point moves its node to the front of a
 * list, so after one full lap the list is the clockwise order from the current point. The second
 * lap copies it to the stripes that are chained to that point. */
static void order_nodes(plan *self, const dsm_hash_ring *ring, uint32_t *chains) {
  uint32_t *first_stripe = chains, *next_stripe = chains + ring->count;
  uint8_t order[NODES] = {0};
  memset(first_stripe, 0xFF, ring->count * sizeof *first_stripe);
  for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++) {
    uint32_t point = dsm_hash_ring_find(ring, dsm_hash_ring_integer_position(stripe));
    next_stripe[stripe] = first_stripe[point];
    first_stripe[point] = stripe;
  }
  for (uint32_t node = 0, count = 0; node < NODES; node++)
    if (self->of->weights[node]) order[count++] = (uint8_t)node;
  for (uint32_t lap = 0; lap < 2; lap++)
    for (uint32_t point = ring->count; point-- > 0;) {
      memmove(order + 1, order, index_in(order, ring->members[point]));
      order[0] = (uint8_t)ring->members[point];
      if (lap == 0) continue;
      for (uint32_t at = first_stripe[point]; at != UINT32_MAX; at = next_stripe[at])
        memcpy(order_of(self, at), order, self->usable);
    }
}

/* Computes each node's share of one place. A node whose weight asks for more than one replica of
 * every stripe gets exactly one, and the other nodes share the rest. */
static void compute_shares(plan *self) {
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

/* Removes unusable and repeated nodes from the lists, and counts the loads of the others. */
static void drop_unusable(plan *self) {
  for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++) {
    uint8_t *nodes = self->lists[stripe].nodes;
    for (uint32_t place = 0; place < COPIES; place++) {
      bool good = place < self->copies && nodes[place] < NODES && self->of->weights[nodes[place]];
      for (uint32_t before = 0; before < place && good; before++)
        good = nodes[before] != nodes[place];
      if (!good)
        nodes[place] = DSM_PLACEMENT_NO_NODE;
      else
        self->load[place][nodes[place]]++;
    }
  }
}

/* Returns the first node clockwise that is below its share, or else the least overloaded node. */
static uint32_t choose(const plan *self, uint32_t stripe, uint32_t place) {
  const uint8_t *order = order_of(self, stripe);
  uint32_t least = DSM_PLACEMENT_NO_NODE;
  uint64_t least_load = UINT64_MAX;
  for (uint32_t i = 0; i < self->usable; i++)
    if (self->load[place][order[i]] < self->high[order[i]] &&
        place_of(self, stripe, order[i]) == COPIES)
      return order[i];
  for (uint32_t i = 0; i < self->usable; i++) {
    uint32_t node = order[i];
    uint64_t load = ((uint64_t)self->load[place][node] << 32) / (self->high[node] + 1);
    if (load >= least_load || place_of(self, stripe, node) < COPIES) continue;
    least_load = load;
    least = node;
  }
  return least;
}

static void fill(plan *self) {
  for (uint32_t place = 0; place < self->copies; place++)
    for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++) {
      uint8_t *nodes = self->lists[stripe].nodes;
      if (nodes[place] != DSM_PLACEMENT_NO_NODE) continue;
      uint32_t node = choose(self, stripe, place);
      nodes[place] = (uint8_t)node;
      self->load[place][node]++;
    }
}

static void rank(plan *self, uint32_t node) {
  for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++)
    self->ranks[stripe] = index_in(order_of(self, stripe), node);
}

static void assign(plan *self, uint32_t stripe, uint32_t place, uint32_t node) {
  uint8_t *nodes = self->lists[stripe].nodes;
  self->load[place][nodes[place]]--;
  self->load[place][node]++;
  nodes[place] = (uint8_t)node;
}

/* If the receiver already holds the stripe at another place, it swaps places with the donor, which
 * copies no data. The swap must leave the other place balanced. */
static bool swap(plan *self, uint32_t stripe, uint32_t place, uint32_t node) {
  uint32_t other = place_of(self, stripe, node), donor = self->lists[stripe].nodes[place];
  if (self->load[other][node] <= self->low[node] || self->load[other][donor] >= self->high[donor])
    return false;
  assign(self, stripe, place, node);
  assign(self, stripe, other, donor);
  return true;
}

/* Raises the receiver's load at a place to `wanted`, taking from donors above their given
 * minimum. */
static void receive(plan *self, uint32_t place, uint32_t node, uint32_t wanted,
                    const uint32_t *minimum) {
  rank(self, node);
  for (uint32_t round = 0; round < 2; round++)
    for (uint32_t at = 0; at < self->usable; at++)
      for (uint32_t stripe = 0; stripe < self->of->stripe_count; stripe++) {
        if (self->ranks[stripe] != at) continue;
        if (self->load[place][node] >= wanted) return;
        uint32_t donor = self->lists[stripe].nodes[place];
        if (donor == node || self->load[place][donor] <= minimum[donor]) continue;
        bool has = place_of(self, stripe, node) < COPIES;
        if (round == 0 && has) swap(self, stripe, place, node);
        if (round == 0 || has) continue;
        assign(self, stripe, place, node);
      }
}

/* A node below its share takes stripes from nodes above theirs, then from nodes that can spare one.
 * Any remaining excess goes to nodes below their share rounded up. */
static void rebalance(plan *self) {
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

dsm_status dsm_placement_plan(const dsm_placement_rules *placement, void *scratch,
                              dsm_placement_list *lists) {
  plan self = {.of = placement, .lists = lists};
  dsm_hash_ring_member members[NODES];
  dsm_hash_ring ring;
  uint32_t points = list_members(placement, members), stripes = placement->stripe_count;
  if (points == 0 || placement->copies == 0 || placement->copies > COPIES || stripes == 0)
    return DSM_USAGE;
  for (uint32_t node = 0; node < NODES; node++) self.usable += placement->weights[node] != 0;
  self.copies = placement->copies < self.usable ? placement->copies : self.usable;
  uint32_t *chains = (uint32_t *)(void *)((uint8_t *)scratch + dsm_hash_ring_bytes(points));
  self.ranks = (uint8_t *)(chains + points + stripes);
  self.orders = self.ranks + stripes;
  dsm_hash_ring_build(&ring, members, NODES, scratch);
  order_nodes(&self, &ring, chains);
  compute_shares(&self);
  drop_unusable(&self);
  fill(&self);
  rebalance(&self);
  return DSM_OK;
}
