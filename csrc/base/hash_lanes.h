/* The inner hash loop for long inputs. hash.c includes this file once per vector width, so it has
 * no include guard. Define these macros before each inclusion:
 *
 *   LANES           an unsigned vector of 64-bit lanes, whose width divides a stripe
 *   LANES_FUNCTION  the name of the function to define
 *   LANES_TARGET    the attribute that enables the instructions
 *   LANES_MULTIPLY  the product of the low 32 bits of each lane
 *   LANES_SWAP      swaps each lane with its neighbor
 *
 * The function consumes all but the last 1 to 64 bytes of the input, one stripe at a time. It
 * scrambles the sums after every full block of stripes.
 */

LANES_TARGET static void LANES_FUNCTION(uint64_t sums[8], const uint64_t before[8],
                                        const unsigned char *bytes, size_t length,
                                        const unsigned char *secret) {
  LANES sum[STRIPE_BYTES / sizeof(LANES)];
  enum { VECTORS = sizeof sum / sizeof *sum, WIDTH = sizeof *sum };
#pragma GCC unroll 4
  for (int i = 0; i < VECTORS; i++)
    memcpy(&sum[i], (const unsigned char *)before + i * WIDTH, WIDTH);
  for (size_t stripes_left = (length - 1) / STRIPE_BYTES;;) {
    size_t stripes = stripes_left < BLOCK_STRIPES ? stripes_left : BLOCK_STRIPES;
#pragma GCC unroll 4
    for (size_t stripe = 0; stripe < stripes; stripe++, bytes += STRIPE_BYTES) {
#pragma GCC unroll 4
      for (int i = 0; i < VECTORS; i++) {
        LANES input, key;
        memcpy(&input, bytes + i * WIDTH, sizeof input);
        memcpy(&key, secret + stripe * 8 + i * WIDTH, sizeof key);
        key ^= input;
        sum[i] += LANES_SWAP(input) + LANES_MULTIPLY(key, key >> 32);
      }
    }
    if (stripes < BLOCK_STRIPES) break;
    stripes_left -= stripes;
#pragma GCC unroll 4
    for (int i = 0; i < VECTORS; i++) {
      LANES key, prime = (LANES){0} + PRIME32_1;
      memcpy(&key, secret + SECRET_BYTES - STRIPE_BYTES + i * WIDTH, sizeof key);
      key ^= sum[i] ^ sum[i] >> 47;
      sum[i] = LANES_MULTIPLY(key, prime) + (LANES_MULTIPLY(key >> 32, prime) << 32);
    }
  }
#pragma GCC unroll 4
  for (int i = 0; i < VECTORS; i++) memcpy((unsigned char *)sums + i * WIDTH, &sum[i], WIDTH);
}

#undef LANES
#undef LANES_FUNCTION
#undef LANES_TARGET
#undef LANES_MULTIPLY
#undef LANES_SWAP
