"""Draws JSON merge patches and documents at random."""


def draw_object(random, depth=3):
    """Return an object with few names, so that the paths of different objects collide."""

    def draw_member():
        if depth > 1 and random.random() < 0.5:
            return draw_object(random, depth - 1)
        return random.choice([None, None, random.randrange(1000), "é", [None, {"a": None}]])

    return {name: draw_member() for name in random.sample("abc", random.randint(0, 2))}
