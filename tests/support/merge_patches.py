"""The algorithm of RFC 7396, section 2, on decoded JSON. It shares nothing with the product's."""


def merge_patch(target, patch):
    if not isinstance(patch, dict):
        return patch
    result = dict(target) if isinstance(target, dict) else {}
    for name, value in patch.items():
        if value is None:
            result.pop(name, None)
        else:
            result[name] = merge_patch(result.get(name), value)
    return result


def draw_object(random, depth=3):
    """Return an object with few names, so that the paths of different objects collide."""

    def draw_member():
        if depth > 1 and random.random() < 0.5:
            return draw_object(random, depth - 1)
        return random.choice([None, None, random.randrange(1000), "é", [None, {"a": None}]])

    return {name: draw_member() for name in random.sample("abc", random.randint(0, 2))}
